{{- with (.Values.certificate).issuerRef }}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ include "raftos.name" $ }}
  labels:
    {{- include "raftos.objectLabels" (list $ "member") | nindent 4 }}
spec:
  secretName: {{ include "raftos.certificateSecretName" $ | quote }}
  {{- with $.Values.certificate.commonName }}
  commonName: {{ quote . }}
  {{- end }}
  dnsNames: {{ toJson $.Values.certificate.names }}
  issuerRef: {{ toJson . }}
{{- end }}
