---
# Create the cluster, add new machines, and apply changed settings.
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
        dqlite_py_playbook: site

- name: Create the cluster, or configure its servers
  hosts: server
  become: true
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  tasks:
    - name: Configure the server
      ansible.builtin.include_role:
        name: dqlite_py.k3s.dqlite_py
        tasks_from: server
      when: inventory_hostname not in dqlite_py_plan.new_hosts or inventory_hostname == dqlite_py_plan.founder

- name: Add new servers
  hosts: server
  become: true
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  tasks:
    - name: Join the server
      ansible.builtin.include_role:
        name: dqlite_py.k3s.dqlite_py
        tasks_from: server
      when: inventory_hostname in dqlite_py_plan.new_hosts and inventory_hostname != dqlite_py_plan.founder

- name: Add and configure agents
  hosts: agent
  become: true
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  tasks:
    - name: Configure the agent
      ansible.builtin.include_role:
        name: dqlite_py.k3s.dqlite_py
        tasks_from: agent
