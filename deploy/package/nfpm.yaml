# The packages, as `build` makes them: it stages the files beside a copy of this one, and sets the variables.
name: timberline
arch: ${ARCH}
platform: linux
version: ${VERSION}
section: net
priority: optional
maintainer: Timberline maintainers <maintainers@timberline.invalid>
description: |
  Replicated, partitioned log broker.
  It stores records durably and serves them to gRPC and Kafka clients.
  This package contains ${BUILD}.
license: Apache-2.0
contents:
  - {src: timberline, dst: /usr/bin/timberline, file_info: {mode: 0755}}
  - {src: timberline.service, dst: /usr/lib/systemd/system/timberline.service, file_info: {mode: 0644}}
  - {src: timberline.toml, dst: /etc/timberline/timberline.toml, type: config|noreplace, file_info: {mode: 0644}}
  - {src: reference.toml, dst: /usr/share/doc/timberline/timberline.toml, file_info: {mode: 0644}}
  - {src: docs, dst: /usr/share/doc/timberline, type: tree}
  - {src: LICENSE, dst: /usr/share/doc/timberline/copyright, file_info: {mode: 0644}}
  - {src: man/*.1.gz, dst: /usr/share/man/man1/, file_info: {mode: 0644}}
  - {src: timberline.bash, dst: /usr/share/bash-completion/completions/timberline, file_info: {mode: 0644}}
  - {src: timberline.fish, dst: /usr/share/fish/vendor_completions.d/timberline.fish, file_info: {mode: 0644}}
  - {src: timberline.zsh, dst: /usr/share/zsh/vendor-completions/_timberline, packager: deb, file_info: {mode: 0644}}
  - {src: timberline.zsh, dst: /usr/share/zsh/site-functions/_timberline, packager: rpm, file_info: {mode: 0644}}
  - {src: needrestart.conf, dst: /etc/needrestart/conf.d/timberline.conf, type: config, packager: deb, file_info: {mode: 0644}}
scripts:
  preinstall: preinstall
  postinstall: postinstall
  preremove: preremove
  postremove: postremove
# The S3 client of tiered storage loads the system's CA certificates.
recommends: [ca-certificates]
overrides:
  deb:
    depends: [passwd]
  rpm:
    depends: [/usr/sbin/groupadd, /usr/sbin/useradd] # Their package is shadow-utils on Fedora, but shadow on SUSE.
