---
- name: Create the directory for k3s's installer
  ansible.builtin.file:
    path: "{{ dqlite_py_cache }}"
    state: directory
    mode: "0700"
  when: dqlite_py_host.needs_installer

- name: Copy k3s's installer
  ansible.builtin.copy:
    src: "{{ dqlite_py_host.k3s_installer }}"
    dest: "{{ dqlite_py_installer_copy }}"
    mode: "0600"
  diff: false
  when: dqlite_py_host.needs_installer and dqlite_py_host.k3s_installer != ''

- name: Download k3s's installer
  ansible.builtin.get_url:
    url: https://get.k3s.io
    dest: "{{ dqlite_py_installer_copy }}"
    mode: "0600"
  when: dqlite_py_host.needs_installer and dqlite_py_host.k3s_installer == '' and not ansible_check_mode

- name: Copy k3s's images
  ansible.builtin.copy:
    src: "{{ dqlite_py_host.k3s_images }}"
    dest: /var/lib/rancher/k3s/agent/images/
    mode: "0644"
  diff: false
  when: dqlite_py_host.k3s_images != ''

- name: Copy k3s's binary
  ansible.builtin.copy:
    src: "{{ dqlite_py_host.k3s_binary }}"
    dest: "{{ dqlite_py_inspection.machine.k3s_path }}"
    mode: "0755"
  diff: false
  when: dqlite_py_host.needs_k3s and dqlite_py_host.k3s_binary != ''

- name: Download k3s's binary
  ansible.builtin.get_url:
    url: "{{ dqlite_py_release }}/k3s{{ {'amd64': '', 'arm64': '-arm64', 'arm': '-armhf'}[dqlite_py_architecture] }}"
    checksum: sha256:{{ dqlite_py_release }}/sha256sum-{{ dqlite_py_architecture }}.txt
    dest: "{{ dqlite_py_inspection.machine.k3s_path }}"
    mode: "0755"
  vars:
    dqlite_py_release: "{{ dqlite_py_k3s_releases_url }}/{{ dqlite_py_host.k3s_version | urlencode }}"
    dqlite_py_architecture: "{{ dqlite_py_inspection.machine.architecture }}"
  when: dqlite_py_host.needs_k3s and dqlite_py_host.k3s_binary == ''

- name: Create the directory for k3s's settings
  ansible.builtin.file: # noqa: risky-file-permissions
    path: /etc/rancher/k3s/config.yaml.d
    state: directory
  when: dqlite_py_k3s_config | length > 0 and not dqlite_py_inspection.machine.has_k3s_settings

- name: Write k3s's settings
  ansible.builtin.copy:
    content: "{{ dqlite_py_k3s_settings_text }}"
    dest: "{{ dqlite_py_k3s_settings_file }}"
    mode: "0600"
  no_log: true # they may include a token
  diff: false
  when: dqlite_py_has_k3s_settings
  register: dqlite_py_k3s_settings
