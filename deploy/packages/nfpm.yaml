# The .deb and the .rpm. build.sh sets the variables, and runs nfpm in a directory with these files.
name: dqlite-py
arch: ${ARCHITECTURE}
version: ${VERSION}
version_schema: none
section: database
maintainer: The dqlite_py authors
license: Apache-2.0
description: |-
  Highly available SQLite that serves SQL and the etcd v3 API
  dqlite-py replicates SQLite with Raft, and can be the datastore of k3s and
  Kubernetes. This package includes its own Python and has no dependencies.
  Run "dqlite-py service install" to create or join a cluster.
umask: 0o022

# The package has no unit, user or settings. `dqlite-py service install` creates them, so that
# neither an upgrade nor a removal can replace or delete them.
contents:
  - {src: tree, dst: /usr/lib/dqlite-py, type: tree}
  - {src: dqlite-py.sh, dst: /usr/bin/dqlite-py, file_info: {mode: 0o755}}
  - {src: doc, dst: /usr/share/doc/dqlite-py, type: tree}
  - {src: man/*.1.gz, dst: /usr/share/man/man1/}
  - {src: completion.bash, dst: /usr/share/bash-completion/completions/dqlite-py}
  - {src: completion.fish, dst: /usr/share/fish/vendor_completions.d/dqlite-py.fish}
  - {src: completion.zsh, dst: /usr/share/zsh/vendor-completions/_dqlite-py, packager: deb}
  - {src: completion.zsh, dst: /usr/share/zsh/site-functions/_dqlite-py, packager: rpm}
  - {src: LICENSE, dst: /usr/share/doc/dqlite-py/copyright, packager: deb}
  - {dst: /usr/share/licenses/dqlite-py, type: dir, packager: rpm}
  - {src: LICENSE, dst: /usr/share/licenses/dqlite-py/LICENSE, type: license, packager: rpm}

scripts:
  preremove: before-removal.sh
overrides:
  deb:
    scripts:
      postinstall: after-installation.sh
# Every dpkg and rpm reads gzip. Higher levels take much longer and save little.
deb:
  compression: gzip:4
rpm:
  compression: gzip:4
  buildhost: localhost
  scripts:
    # During %post, the files of the previous version are still there.
    posttrans: after-installation.sh
