---
- name: Provide k3s's files
  ansible.builtin.import_tasks: k3s_files.yml

- name: Install dqlite-py
  when: dqlite_py_host.needs_package
  vars:
    dqlite_py_package_copy: "{{ dqlite_py_cache }}/dqlite-py{{ dqlite_py_host.package | splitext | last }}"
  block:
    - name: Copy the package
      ansible.builtin.copy:
        src: "{{ dqlite_py_host.package }}"
        dest: "{{ dqlite_py_package_copy }}"
        mode: "0600"
      diff: false

    - name: Check that the package may restart the member
      dqlite_py.k3s.ok_to_stop:
        allow_downtime: "{{ dqlite_py_may_stop_cluster }}"
        timeout_s: "{{ dqlite_py_quorum_timeout_s }}"
      when: dqlite_py_inspection.machine.has_program and dqlite_py_is_voter

    # The modules apt and dnf may download their Python bindings or a package index.
    - name: Install the package
      ansible.builtin.command:
        cmd: >-
          {{ 'dpkg --install' if dqlite_py_host.package.endswith('.deb')
             else 'rpm --upgrade --oldpackage --replacepkgs' }} {{ dqlite_py_package_copy }}
      changed_when: true

    - name: Delete the copy of the package
      ansible.builtin.file:
        path: "{{ dqlite_py_package_copy }}"
        state: absent

- name: Get the credentials for a join
  ansible.builtin.include_tasks: credentials.yml
  when: dqlite_py_is_new and inventory_hostname != dqlite_py_plan.founder

- name: Configure and start the member and k3s
  dqlite_py.k3s.server:
    membership: "{{ 'create' if inventory_hostname == dqlite_py_plan.founder else 'join' if dqlite_py_is_new else 'keep' }}"
    url: "{{ dqlite_py_address.url | default(omit) }}"
    token: "{{ dqlite_py_secret.token | default(omit) }}"
    flags: "{{ dqlite_py_flags }}"
    variables: "{{ dqlite_py_environment }}"
    virtual_ip: "{{ dqlite_py_virtual_ip }}"
    k3s_installer: "{{ dqlite_py_installer_copy if dqlite_py_host.needs_installer else omit }}"
    is_offline: "{{ dqlite_py_host.k3s_installer != '' }}"
    has_new_files: "{{ dqlite_py_host.needs_package or dqlite_py_host.needs_k3s or dqlite_py_k3s_settings is changed }}"
    allow_downtime: "{{ dqlite_py_may_stop_cluster }}"
    quorum_timeout_s: "{{ dqlite_py_quorum_timeout_s }}"
    start_timeout_s: "{{ dqlite_py_start_timeout_s }}"
