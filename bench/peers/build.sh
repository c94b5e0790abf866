#!/bin/sh
# Builds an etcd load generator offline from Debian's packages golang-go and golang-etcd-server-dev.
# Usage: build.sh OUTPUT [PROGRAM]
set -eu
here=$(cd "$(dirname "$0")" && pwd)
out=$(realpath -m "$1")
program=${2:-etcd_load}
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mkdir -p "$work/src/$program"
cp "$here/$program.go" "$work/src/$program/"
cd "$work/src/$program"
GO111MODULE=off GOFLAGS=-buildvcs=false GOPATH="$work:/usr/share/gocode" go build -o "$out" "$program"
