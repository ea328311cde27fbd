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

- name: Reboot the servers that are down
  ansible.builtin.import_playbook: internal/stage.yml
  vars: {dqlite_py_group: server, dqlite_py_stage: first, dqlite_py_tasks: reboot}

- name: Reboot the agents that are down
  ansible.builtin.import_playbook: internal/stage.yml
  vars: {dqlite_py_group: agent, dqlite_py_stage: first, dqlite_py_tasks: reboot}

- name: Reboot the running servers
  ansible.builtin.import_playbook: internal/stage.yml
  vars: {dqlite_py_group: server, dqlite_py_stage: main, dqlite_py_tasks: reboot}

- name: Reboot the running agents
  ansible.builtin.import_playbook: internal/stage.yml
  vars: {dqlite_py_group: agent, dqlite_py_stage: main, dqlite_py_tasks: reboot}
