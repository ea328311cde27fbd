---
dqlite_py_host: "{{ dqlite_py_plan.hosts[inventory_hostname] }}"
dqlite_py_is_new: "{{ inventory_hostname in dqlite_py_plan.new_hosts }}"
dqlite_py_may_stop_cluster: "{{ dqlite_py_allow_downtime | bool or not dqlite_py_plan.is_serving }}"
dqlite_py_cache: /var/cache/ansible-dqlite-py
dqlite_py_installer_copy: "{{ dqlite_py_cache }}/k3s-install.sh"
dqlite_py_has_k3s_settings: "{{ dqlite_py_k3s_config | length > 0 or dqlite_py_inspection.machine.has_k3s_settings }}"
dqlite_py_k3s_settings_file: /etc/rancher/k3s/config.yaml.d/ansible.yaml
# Unlike to_nice_yaml, to_json decrypts values from Ansible Vault in every release.
dqlite_py_k3s_settings_text: "# Ansible replaces this file.\n{{ dqlite_py_k3s_config | to_json | from_json | to_nice_yaml }}"
