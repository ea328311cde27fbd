---
- name: Provide k3s's files
  ansible.builtin.import_tasks: k3s_files.yml

- name: Get the credentials for a join
  ansible.builtin.include_tasks: credentials.yml
  when: dqlite_py_is_new

- name: Configure and start the agent
  dqlite_py.k3s.agent:
    url: "{{ dqlite_py_k3s_url or dqlite_py_address.k3s_url | default(omit) }}"
    token: "{{ dqlite_py_secret.token | default(omit) }}"
    variables: "{{ dqlite_py_environment }}"
    k3s_installer: "{{ dqlite_py_installer_copy if dqlite_py_host.needs_installer else omit }}"
    is_offline: "{{ dqlite_py_host.k3s_installer != '' }}"
    has_new_files: "{{ dqlite_py_host.needs_k3s or dqlite_py_k3s_settings is changed }}"
    start_timeout_s: "{{ dqlite_py_start_timeout_s }}"
