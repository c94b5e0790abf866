---
namespace: raftos
name: cluster
version: 0.13.0
description: Installs, changes and upgrades a raftos cluster on Debian and Ubuntu hosts
readme: README.md
authors: [The raftos contributors]
license: [MIT]
tags: [infrastructure, linux]
build_ignore: [.ansible, .ansible-lint]
