#!/usr/bin/env bash
# system_tools.sh BINARY DATA MOUNT: uses mount(8) and umount(8) on a cluster, and watches through its mount in `us`.
# Runs as root in a mount namespace of its own, in a scratch folder.
set -euxo pipefail
binary=$1 data=$2 witness=$3 point=$PWD/point
export GLOBALFS_CONFIG=$data/cluster.toml GLOBALFS_CACHE_SIZE=0 LC_ALL=C PATH=$PWD/own:/usr/bin:/bin
mkdir own "$point"
mount -t tmpfs -o mode=755 none own
touch own/globalfs own/fuse.conf
mount --bind "$binary" own/globalfs
mount -t tmpfs none /run
mount -t tmpfs none /sbin
for helper in mount.globalfs mount.fuse.globalfs umount.fuse.globalfs; do ln -s "$PWD/own/globalfs" /sbin/$helper; done

# fails CODE WORDS COMMAND…
fails() {
  local code=0 told
  told=$("${@:3}" 2>&1) || code=$?
  [[ $code == "$1" && $told == *"$2"* ]]
}
is_mounted() { grep -q " $point " /proc/self/mounts; }
# The files are answered at once, and their commit takes a round trip to `us`.
write() { mkdir "$point/us/$1" && for n in {1..50}; do echo "$n" >"$point/us/$1/$n"; done; }
are_committed() { globalfs sync "$witness" && [ "$(cat "$witness/us/$1"/* | wc -l)" = 50 ]; }
# Sets `process`.
start() {
  : >ready
  "$@" >ready 2>>foreground.log &
  process=$!
  until grep -q ^ready ready; do
    kill -0 $process
    sleep 0.05
  done
}

fails 1 nsenter /sbin/mount.globalfs "ap@$GLOBALFS_CONFIG" "$point" -N /proc/1/ns/mnt
mount -t globalfs "ap@$GLOBALFS_CONFIG" "$point" -o "noexec,durability=fsync,log=$PWD/background.log"
write remounted
exec 3>>"$point/us/remounted/1"
fails 32 'open for writing' mount -o remount,ro "$point"
fails 32 'in use' umount "$point"
exec 3>&-
# As from fstab, the options come again.
told=$(mount -o remount,ro,durability=fsync "$point" 2>&1)
[ -z "$told" ]
fails 0 'other options' mount -o remount,ro,durability=call "$point"
are_committed remounted
fails 1 Read-only touch "$point/us/refused"
mount -o remount,rw "$point"
touch "$point/us/allowed"
globalfs mount -o remount,nosuid "$point"
grep -q " $point fuse.globalfs rw,nosuid,noexec,noatime" /proc/self/mounts
umount "$point"

# As at shutdown, the process is killed as soon as umount(8) returns.
start globalfs mount -f --region ap -o durability=fsync "$point"
write unmounted
umount "$point"
kill -9 $process || true
are_committed unmounted

# An aborted connection is no unmount.
start globalfs mount -f --region ap "$point"
exec 3<"$point/us"
fails 32 busy umount -i -f "$point"
code=0
wait $process || code=$?
[ $code = 1 ]
grep -q aborted foreground.log
fails 1 '' is_mounted
exec 3<&-

mknod -m 600 own/fuse c 10 229
mount --bind own/fuse /dev/fuse
mount --bind own/fuse.conf /etc/fuse.conf
chown -R 65534 "$data" "$point"
chmod 777 "$witness/us"
user=(setpriv --reuid 65534 --regid 65534 --clear-groups env "HOME=$data")
fails 1 /dev/fuse "${user[@]}" globalfs mount --region ap "$point"
chmod 666 own/fuse
fails 1 'mount with -o only_me' "${user[@]}" globalfs mount --region ap -o allow_other "$point"
fails 0 'only you can access' "${user[@]}" globalfs mount --region ap -o durability=fsync "$point"
fails 9 'in use' "${user[@]}" env -C "$point/us" globalfs umount "$point"
"${user[@]}" globalfs umount "$point"
fails 1 '' is_mounted

# Root has no access to this mount, and still gets its commit.
start "${user[@]}" globalfs mount -f --region ap -o only_me,durability=fsync "$point"
"${user[@]}" bash -ec "$(declare -f write); point=$point; write private"
umount -l "$point"
kill -9 $process || true
are_committed private

echo user_allow_other >own/fuse.conf
start "${user[@]}" globalfs mount -f --region ap "$point"
test -d "$point/us"
"${user[@]}" globalfs umount --force "$point"
wait $process
fails 1 '' is_mounted
