---
- name: Read the inventory
  raftos.cluster.plan:
    playbook: "{{ _raftos_playbook }}"
    phase: inspection
  run_once: true
  register: _raftos_inspection

- name: Inspect the hosts
  ansible.builtin.import_tasks: step.yml
  vars:
    _raftos_stage: "{{ _raftos_inspection.stages[0] }}"

- name: Plan
  raftos.cluster.plan:
    playbook: "{{ _raftos_playbook }}"
    phase: changes
  run_once: true
  register: _raftos_plan

- name: Load the stages
  ansible.builtin.include_tasks: "{{ _raftos_stage.tasks }}"
  loop: "{{ _raftos_plan.stages | selectattr('is_preflight') if ansible_check_mode else _raftos_plan.stages }}"
  loop_control:
    loop_var: _raftos_stage
    label: "{{ _raftos_stage.number + 1 }}"

- name: Repeat the notes
  ansible.builtin.debug:
    msg: "{{ _raftos_plan.notes }}"
  run_once: true
  when: _raftos_plan.notes | length > 0

- name: Report what is left to do
  ansible.builtin.fail:
    msg: "{{ _raftos_plan.omissions | join('; ') }}"
  run_once: true
  when: _raftos_plan.omissions | length > 0
