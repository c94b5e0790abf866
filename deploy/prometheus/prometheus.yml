# Scrapes one cluster. Create two files beside this one:
#
#   raftos token create --role viewer --name prometheus --policy monitor > token
#   raftos token ca > ca.pem
#
# Use one job for each cluster, with a name that starts with raftos.
rule_files: [alerts.yml]

scrape_configs:
  - job_name: raftos
    scheme: https
    authorization:
      credentials_file: token
    tls_config:
      ca_file: ca.pem
    static_configs:
      - targets: ["db1:4001", "db2:4001", "db3:4001"]
    # In Kubernetes, instead of `static_configs`, with your namespace for `default`:
    #   dns_sd_configs:
    #     - names: [raftos-members.default.svc]
    #       type: A
    #       port: 4001
