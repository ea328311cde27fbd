---
# Reboot one machine at a time.
- name: Inspect the cluster
  hosts: server:agent
  become: true
  gather_facts: false
  strategy: linear
  tasks:
    - name: Plan the run
      ansible.builtin.include_role:
        name: dqlite_py.k3s.dqlite_py
        tasks_from: plan
      vars:
        dqlite_py_playbook: reboot

- name: Reboot the servers and the agents
  hosts: server:agent
  become: true
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  tasks:
    - name: Reboot the machine
      ansible.builtin.include_role:
        name: dqlite_py.k3s.dqlite_py
        tasks_from: reboot
      when: inventory_hostname not in dqlite_py_plan.new_hosts
