---
- name: "{{ _raftos_stage.name }}"
  ansible.builtin.reboot:
    reboot_timeout: "{{ _raftos_plan.timeout_s }}"
    # Unlike the kernel's boot id, this also changes when a system container reboots.
    boot_time_command: systemctl show --value --property=UserspaceTimestampMonotonic
  when: inventory_hostname in _raftos_stage.targets
