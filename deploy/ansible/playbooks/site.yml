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

- name: Create the cluster, or repair the servers that are down
  ansible.builtin.import_playbook: internal/stage.yml
  vars: {dqlite_py_group: server, dqlite_py_stage: first}

- name: Add the servers that must not wait
  ansible.builtin.import_playbook: internal/stage.yml
  vars: {dqlite_py_group: server, dqlite_py_stage: early_join}

- name: Configure the running servers
  ansible.builtin.import_playbook: internal/stage.yml
  vars: {dqlite_py_group: server, dqlite_py_stage: main}

- name: Add the other new servers
  ansible.builtin.import_playbook: internal/stage.yml
  vars: {dqlite_py_group: server, dqlite_py_stage: late_join}

- name: Repair the agents that are down
  ansible.builtin.import_playbook: internal/stage.yml
  vars: {dqlite_py_group: agent, dqlite_py_stage: first}

- name: Add and configure the other agents
  ansible.builtin.import_playbook: internal/stage.yml
  vars: {dqlite_py_group: agent, dqlite_py_stage: main}
