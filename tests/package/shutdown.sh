# shellcheck shell=bash disable=SC2016
# A part of run.sh. After a poweroff of host1, no closed file is missing, or the shutdown has said which.

: "${work:?a directory}"

# Makes a directory that the mount owns, runs SCRIPT, saves files there, and powers off. /root/closed lists the
# files whose close has succeeded.
save_and_power_off() { # DIRECTORY SCRIPT SIZE
    on host1 "mkdir $1; for n in 1 2 3 4 5 6; do printf %9000s . >$1/early-\$n; done; sync $1; $2"'
        for n in {1..6}; do dd if=file of='"$1"'/saved-$n bs='"$3"' count=1 status=none || break; echo saved-$n; done >/root/closed
        test -s /root/closed
        systemctl start --no-block poweroff.target'
    await is_off host1
    boot 1
    await on host1 'systemctl is-active pohmelfs-mounts.service'
}
has_all() { # DIRECTORY
    for n in {1..6}; do await on host2 "pohmelfs fs cat $1/saved-$n | cmp - <(head -c 300k file)"; done
}
throttle='tc qdisc add dev eth0 root tbf rate 6mbit burst 32k latency 200ms'

# Like a real network manager, this unit takes the network away when it stops.
cat >"$work/host1/etc/systemd/system/link.service" <<'TEXT'
[Unit]
Wants=network.target
Before=network.target
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStop=ip link set eth0 down
[Install]
WantedBy=multi-user.target
TEXT
on host1 'systemctl enable --now link.service; mkdir -p /var/log/journal "/a mount"; ln -s "a mount" /fstab'

step "a shutdown waits for a mount of fstab, over a slow link"
on host1 'echo "host1,host2,host3:/ /a\040mount pohmelfs _netdev,nofail,noauto,key=/root/host1.key 0 0" >>/etc/fstab
    systemctl daemon-reload; systemctl start "/a mount"; systemctl restart pohmelfs-mounts; mountpoint "/a mount"'
says host1 'systemctl show -p After "/a mount"' pohmelfs-mounts.service
await is_healthy
save_and_power_off /fstab/by-fstab "$throttle" 300k
has_all /by-fstab

step "it waits for a mount that systemd has not made, too"
await is_healthy
on host1 'pohmelfs mount /mnt'
save_and_power_off /mnt/by-hand "$throttle" 300k
has_all /by-hand

step "without servers, the shutdown ends and names the files"
await is_healthy
on host1 'journalctl --flush; sed -i s/nofail/nofail,timeout=5/ /etc/fstab; systemctl daemon-reload; systemctl start "/a mount"'
# A close returns early only for a file that the link has lately carried in a moment, so these files are small.
save_and_power_off /fstab/cut-off 'ip link set eth0 down' 16k
on host1 'journalctl --directory /var/log/journal --output cat' >"$work/journal"
grep 'unmounted all the same' "$work/journal"
while read -r name; do grep "cut-off/$name\$" "$work/journal"; done <"$work/host1/root/closed"
if grep 'ordering cycle' "$work/journal"; then false; fi
await is_healthy
