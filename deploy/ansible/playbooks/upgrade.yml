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

- name: Upgrade the servers that are down
  ansible.builtin.import_playbook: internal/stage.yml
  vars: {dqlite_py_group: server, dqlite_py_stage: first}

- name: Upgrade the running servers
  ansible.builtin.import_playbook: internal/stage.yml
  vars: {dqlite_py_group: server, dqlite_py_stage: main}

- name: Upgrade the agents that are down
  ansible.builtin.import_playbook: internal/stage.yml
  vars: {dqlite_py_group: agent, dqlite_py_stage: first}

- name: Upgrade the running agents
  ansible.builtin.import_playbook: internal/stage.yml
  vars: {dqlite_py_group: agent, dqlite_py_stage: main}
