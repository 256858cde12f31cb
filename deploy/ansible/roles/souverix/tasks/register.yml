# Uses the operator's souverixctl context. Registration is idempotent, so only one host reports a change.
- name: Register the region with its parent
  ansible.builtin.command:
    cmd: >-
      souverixctl --context {{ souverix_parent.context | quote }} --output json
      federation register-child {{ souverix_domain }} --parent {{ souverix_parent.domain }} --level {{ souverix_level }}
      --public-key {{ lookup('ansible.builtin.file', souverix_public_keys ~ '/signing-key') }} --ca-cert ca/ca.pem
      --sync continuous
    chdir: "{{ souverix_fleet }}/{{ souverix_domain }}"
  delegate_to: localhost
  become: false
  register: souverix_registered
  changed_when: souverix_registered.rc == 0 and (souverix_registered.stdout | from_json).receipt.positions | default([]) | length > 0
