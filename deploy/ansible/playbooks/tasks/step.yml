---
- name: "{{ _raftos_stage.name }}"
  raftos.cluster.step:
    stage: "{{ _raftos_stage.number }}"
    host: "{{ item }}"
  delegate_to: "{{ item }}"
  loop: "{{ _raftos_stage.targets.get(inventory_hostname, []) }}"
