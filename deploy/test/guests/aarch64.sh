# shellcheck shell=bash
# The cross-built release files, on a kernel with 16 KiB pages.

begin_case 'the archive runs a sale on three nodes'
create_guest 0 6.12-arm64-16k
power_on 0 -m 2G -smp 2
await_guests
expect_output 'aarch64, 16384-byte pages'
upload 0 "$DIST"/ticketing-*-aarch64-linux.tar.gz
guest 0 'tar -xf ticketing-*.tar.gz -C /opt --strip-components 1; cd /tmp
	sudo -u nobody /opt/bin/ticketing-loadgen sale --local-cluster /opt/bin/ticketing --connections 4 --buyers 300 \
		--seconds 15 --lease 60s --wait 255s --failed-at-most 0 --chaos --chaos-at 3s'

begin_case 'the package forms a cluster with two x86-64 nodes on other kernels, and leads it'
create_guest 1 5.10
create_guest 2 6.1
power_on 1
power_on 2
await_guests
form_cluster
eventually guest 0 'ticketing transfer-leader --to 0'

begin_case 'that cluster keeps its locks, fencing tokens and room numbers through a power cut'
expect_survives_power_cut
