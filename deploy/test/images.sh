# shellcheck shell=bash
# Builds the test hosts' root file systems and the guests' kernels from Debian's archive. The caller sets IMAGES, the
# directory that caches them; delete it to get newer packages.

# Each kernel's Debian release, architecture and package.
declare -A KERNEL_SOURCES=(
	[5.10]='bullseye amd64 linux-image-amd64'
	[6.1]='bookworm amd64 linux-image-amd64'
	[6.12]='trixie amd64 linux-image-amd64'
	[6.12-arm64-16k]='trixie arm64 linux-image-arm64-16k'
)
# The modules that a guest needs to mount its root, and the directory with the other modules.
BOOT_MODULES=(virtio_pci virtio_blk virtio_net virtio_rng crc32c_generic ext4 9pnet_virtio 9p)

# debian_root RELEASE DIR [OPTION...]: a minimal Debian with systemd and sshd. It also has the package's dependencies,
# because the hosts cannot download them.
debian_root() {
	mmdebstrap --quiet --variant apt --include systemd,openssh-server,sudo,curl,ca-certificates "${@:3}" "$1" "$2"
}

# cached NAME COMMAND...: runs COMMAND in an empty directory, which becomes IMAGES/NAME.
cached() {
	local dir=$IMAGES/$1 recipe
	recipe=$(declare -f "$2" debian_root build_disk; echo "${*:2}")
	[[ ! -f $dir/recipe || $(< "$dir/recipe") != "$recipe" ]] || return 0
	echo "building $dir"
	rm -rf --one-file-system "$dir"
	mkdir -p "$dir"
	(cd "$dir" || exit; "${@:2}")
	echo "$recipe" > "$dir/recipe"
}

# build_disk ARCHITECTURE: Debian 12 for every kernel, because Debian 11's glibc is too old for the release.
build_disk() {
	debian_root bookworm root --architectures "$1" --include kmod,iproute2,nftables,e2fsprogs,dmsetup
	mkfs.ext4 -q -d root disk 6G
	rm -rf --one-file-system root
}

# Like build_disk, but runs the packages' scripts in qemu-user-static. If systemd has not registered that with the
# kernel, it is registered for as long as a private mount lasts.
build_arm_disk() {
	unshare --mount bash -ec "$(declare -f debian_root build_disk)"'
		formats=/proc/sys/fs/binfmt_misc
		[[ -e $formats/register ]] || mount -t binfmt_misc binfmt_misc $formats
		[[ -e $formats/qemu-aarch64 ]] || cat /usr/lib/binfmt.d/qemu-aarch64.conf > $formats/register
		build_disk arm64'
}

# build_kernel RELEASE ARCHITECTURE PACKAGE MODULE...: unpacks the kernel, because installing it takes minutes.
build_kernel() {
	local version
	mmdebstrap --quiet --variant extract --skip check/qemu --architectures "$2" --include busybox-static --extract-hook "
		export APT_CONFIG=\$MMDEBSTRAP_APT_CONFIG
		apt-get -qq -o APT::Sandbox::User=root download \$(apt-cache depends $3 | sed -n 's/.*Depends: //p')" "$1" root
	for package in ./*.deb; do dpkg-deb --extract "$package" kernel; done
	mkdir -p lib initramfs/modules
	mv "$(find kernel -maxdepth 3 -path '*/lib/modules')" lib
	cp kernel/boot/vmlinuz-* vmlinuz
	version=$(ls lib/modules)
	rm -rf lib/modules/*/kernel/{sound,drivers/{gpu,media,scsi,infiniband,net/*/}}
	depmod --basedir . "$version"
	modprobe --dirname . --set-version "$version" --show-depends --all "${@:4}" \
		| awk '$1 == "insmod" && !seen[$2]++ { print 100 + NR, $2 }' \
		| while read -r order module; do xz --decompress --stdout --force "$module" > "initramfs/modules/$order.ko"; done
	cp "$(find root -type f -path '*/bin/busybox')" initramfs
	rm -rf --one-file-system root kernel ./*.deb
	ln -s "../$2/disk" disk
}

# need_images KERNEL...
need_images() {
	local kernel source
	for kernel; do
		read -ra source <<< "${KERNEL_SOURCES[$kernel]:?is no kernel; choose from ${!KERNEL_SOURCES[*]}}"
		if [[ ${source[1]} == arm64 ]]; then cached arm64 build_arm_disk; else cached amd64 build_disk amd64; fi
		cached "$kernel" build_kernel "${source[@]}" "${BOOT_MODULES[@]}"
	done
}
