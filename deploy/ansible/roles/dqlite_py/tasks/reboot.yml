---
- name: Check that the member may stop
  dqlite_py.k3s.ok_to_stop:
    allow_downtime: "{{ dqlite_py_may_stop_cluster }}"
    timeout_s: "{{ dqlite_py_quorum_timeout_s }}"
  when: "'server' in group_names"

- name: Reboot, and wait until k3s is ready
  ansible.builtin.reboot:
    test_command: systemctl is-active {{ 'k3s' if 'server' in group_names else 'k3s-agent' }}
    reboot_timeout: "{{ dqlite_py_start_timeout_s }}"

- name: Wait until the member has caught up
  dqlite_py.k3s.ok_to_stop:
    allow_downtime: true
    timeout_s: "{{ dqlite_py_start_timeout_s }}"
  when: "'server' in group_names and not ansible_check_mode"
