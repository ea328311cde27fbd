---
# Change the hosts of one group that the plan assigns to one stage. Ansible guarantees the order of plays,
# but not that of the hosts in a play. The defaults serve only the syntax check.
- name: Change the machines of the stage {{ dqlite_py_stage | default('') }}
  hosts: "{{ dqlite_py_group | default('server') }}"
  become: true
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  tasks:
    - name: Change the machine
      ansible.builtin.include_role:
        name: dqlite_py.k3s.dqlite_py
        tasks_from: "{{ dqlite_py_tasks | default(dqlite_py_group) }}"
      when: dqlite_py_plan.stages.get(inventory_hostname) == dqlite_py_stage
