#!/bin/sh
# Unpacks the etcd and NATS of Debian unstable, and changes nothing else. Put FOLDER/bin first on PATH.
# Usage: install.sh FOLDER
set -eu
out=$(realpath -m "$1")
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
mkdir -p "$out/bin" lists/partial cache none
# The archive that this host already uses.
archive=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | head -n 1)
echo "deb ${archive:?run apt-get update on Debian first} sid main" >sid.list
unstable() {
    apt-get -qq -o "Dir::Etc::sourcelist=$work/sid.list" -o "Dir::Etc::sourceparts=$work/none" \
        -o "Dir::State::lists=$work/lists" -o "Dir::Cache=$work/cache" "$@"
}
unstable update
unstable download etcd-server etcd-client nats-server
for package in *.deb; do
    dpkg-deb -x "$package" root
done
cp root/usr/bin/* root/usr/sbin/* "$out/bin/"
