---
# In check mode, the cluster may not exist yet.
- name: Read the cluster's address
  dqlite_py.k3s.join_info:
    virtual_ip: "{{ hostvars[dqlite_py_plan.contact].dqlite_py_virtual_ip | default('') }}"
  delegate_to: "{{ dqlite_py_plan.contact }}"
  when: not (ansible_check_mode and dqlite_py_plan.founder != '')
  register: dqlite_py_address

# This is a separate task, because no_log also hides the cause of a failure.
- name: Read the token
  dqlite_py.k3s.join_info:
    role: "{{ 'server' if 'server' in group_names else 'agent' }}"
  delegate_to: "{{ dqlite_py_plan.contact }}"
  no_log: true
  when: not ansible_check_mode
  register: dqlite_py_secret
