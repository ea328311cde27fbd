---
# Install the inventory's versions of dqlite-py and k3s, on one machine at a time.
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
        dqlite_py_playbook: upgrade

- name: Upgrade the servers
  hosts: server
  become: true
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  tasks:
    - name: Upgrade the server
      ansible.builtin.include_role:
        name: dqlite_py.k3s.dqlite_py
        tasks_from: server
      when: inventory_hostname not in dqlite_py_plan.new_hosts

- name: Upgrade the agents
  hosts: agent
  become: true
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  tasks:
    - name: Upgrade the agent
      ansible.builtin.include_role:
        name: dqlite_py.k3s.dqlite_py
        tasks_from: agent
      when: inventory_hostname not in dqlite_py_plan.new_hosts
