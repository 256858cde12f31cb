# etcd stores only recent events, so a new replica restores the archive, blobs and payloads from a backup.
- name: Seed the new replica from a backup
  ansible.builtin.shell:
    cmd: |
      set -e
      install --directory --mode=700 --owner=souverix --group=souverix /var/lib/souverix
      directory=$(runuser -u souverix -- mktemp --directory --tmpdir=/var/lib/souverix)
      trap 'rm -r "$directory"' EXIT
      cd "$directory"
      runuser -u souverix -- sh -ec '
        export HOME=$PWD
        souverixctl pki issue user ansible --lifetime 1h --ca-dir /etc/souverix/ca --out tls
        key=$(souverixctl backup new-key key)
        souverixctl --tls tls --server {{ souverix_servers | join(',') }} backup create --encrypt-to "$key" --out backup
        souverix-controller restore backup --key-file key --config /etc/souverix/{{ souverix_domain }}.toml'
  register: souverix_seed_result
  until: souverix_seed_result.rc == 0
  retries: 5
  delay: 5
  changed_when: true
  # A controller sends one backup at a time.
  throttle: 1
