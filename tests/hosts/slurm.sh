# The hosts of slurm.py. "bash slurm.sh FUNCTION ARGUMENTS" runs in their namespaces, in the
# directory of the cluster's state.
set -eu

# As on a GPU node. UCX's address grows with each, and then exceeds what Slurm's PMI reads.
interfaces=16

await() {
  local deadline=$((SECONDS + 120))
  until "$@" > /dev/null 2>&1; do
    [ $SECONDS -lt $deadline ] || { echo "timed out: $*" >&2; return 1; }
    sleep 0.05
  done
}

set_up_host() {
  hostname "$1"
  ip link set lo up
  # UCX lists interfaces from /sys, and Slurm must not touch the machine's control groups.
  mount -t sysfs sysfs /sys
  for directory in /run /dev/shm /sys/fs/cgroup; do mount -t tmpfs tmpfs $directory; done
  mkdir /run/tmp /run/munge /run/spool
  # UCX tells hosts apart by this value.
  cat /proc/sys/kernel/random/uuid > /run/boot_id
  mount --bind /run/boot_id /proc/sys/kernel/random/boot_id
  munged --foreground --force --key-file=munge.key --seed-file=/run/munge/seed &
  await munge --no-input
}

start_accounting() {
  mkdir /run/database
  mariadbd --no-defaults --user=root --datadir=/run/database --socket=/run/database/socket \
    --bind-address=127.0.0.1 --skip-grant-tables &
  await test -e /run/database/socket
  slurmdbd -D &
  await sacctmgr list cluster
}

is_idle() {
  [ "$(sinfo --noheader --format='%D %t')" = "2 idle" ]
}

# login PACKAGES: the first process of the login host. All hosts end with its input.
login() {
  exec 3>&1 >&2
  mount -t overlay overlay -o "lowerdir=$1/usr:/usr" /usr
  mount -t overlay overlay -o "lowerdir=$PWD/etc:/etc" /etc
  set_up_host login
  ip link add eth0 up address 02:00:00:00:00:09 type bridge
  ip address add 10.9.0.9/24 dev eth0
  if [ -e etc/slurm/slurmdbd.conf ]; then start_accounting; fi
  slurmctld -D &
  boot n1
  boot n2
  await is_idle
  echo ready >&3
  cat
}

# node NAME: the first process of a node.
node() {
  set_up_host "$1"
  mount --bind "$1" "$HOME/local"
  await ip link set eth0 up
  ip address add "10.9.0.${1#n}/24" dev eth0
  for k in $(seq $((interfaces - 1))); do
    echo "link add eth$k link eth0 up type macvlan"
    echo "address add 10.9.$k.${1#n}/24 dev eth$k"
  done | ip -batch -
  slurmd -D -b &
  wait
}

boot() {
  setsid unshare --net --mount --uts --ipc --pid --kill-child --mount-proc bash "$0" node "$1" >> log 2>&1 &
  await pgrep --parent $!
  pgrep --parent $! > "$1.pid"
  # The other hosts have cached the hardware address of an earlier boot.
  ip link add "$1" up master eth0 type veth peer name eth0 address "02:00:00:00:00:0${1#n}" netns "$(cat "$1.pid")"
}

# The link goes first, so that no connection is closed.
crash() {
  ip link delete "$1"
  kill -KILL "$(cat "$1.pid")"
  await test ! -e "/proc/$(cat "$1.pid")"
}

"$@"
