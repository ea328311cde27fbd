---
dqlite_py_host: "{{ dqlite_py_plan.hosts[inventory_hostname] }}"
dqlite_py_is_new: "{{ inventory_hostname in dqlite_py_plan.new_hosts }}"
dqlite_py_is_voter: "{{ not dqlite_py_is_new or dqlite_py_inspection.machine.is_member_running }}"
dqlite_py_may_stop_cluster: "{{ dqlite_py_allow_downtime | bool or not dqlite_py_plan.is_serving }}"
dqlite_py_cache: /var/cache/ansible-dqlite-py
dqlite_py_installer_copy: "{{ dqlite_py_cache }}/k3s-install.sh"
