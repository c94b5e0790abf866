---
- name: Reboot one host at a time
  hosts: raftos_members:raftos_agents
  become: true
  gather_facts: false
  # A stage starts only after the previous one has succeeded on every host.
  strategy: linear
  any_errors_fatal: true
  tasks:
    - name: Inspect, plan and apply
      ansible.builtin.import_tasks: tasks/main.yml
      vars:
        _raftos_playbook: reboot
        ansible_pipelining: true
        ansible_python_interpreter: /usr/bin/python3
