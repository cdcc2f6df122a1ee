# shellcheck shell=bash disable=SC2016
# A part of run.sh. The package upgrades a cluster of the last release, while a script and three SQLite
# databases write and hold locks on each machine.

: "${work:?a directory}" "${root:?the repository}"
cp "$root/tests/package/database.py" "$work/packages/"
hosts=(host1 host2 host3)

# Saves files by renaming, and appends their numbers to a file that stays open and locked. Any failed call ends it.
cat >"$work/packages/writer" <<'TEXT'
mkdir "/mnt/$HOSTNAME"; cd "/mnt/$HOSTNAME"
exec 7>>log; flock 7
for n in {1..20000}; do
    dd if=/packages/file of=new bs=20k skip=$((n % 400)) count=1 status=none
    mv new "$n"; echo "$n" >&7; echo "$n" >>/root/saved
    if ((n % 5 == 0)); then sync log; fi
    if [ -e /root/stop ]; then sync .; exit; fi
    sleep 0.1
done
false
TEXT
has_lines() { [ "$(wc -l <"$1")" -ge "$2" ]; } # FILE COUNT
writers_go_on() {
    local ledger
    for ledger in "$work"/host{1,2,3}/root/{saved,committed}; do await has_lines "$ledger" $(($(wc -l <"$ledger") + 10)); done
}
# Each machine asks, because a writer's own mount might refuse without asking the cluster.
locks_are_held() {
    local host
    for host in "${hosts[@]}"; do
        on "$host" 'for log in /mnt/host{1,2,3}/log; do test "$(flock --nonblock -E 9 "$log" true; echo $?)" = 9; done'
        on "$host" 'python3 database.py locked /mnt/host{1,2,3}-databases'
    done
}

step "a cluster of the last release, with a writer and databases on each machine"
for host in "${hosts[@]}"; do on "$host" 'dpkg -i before/*.deb; pohmelfs version; touch /root/{saved,committed}'; done
on host1 'cd; pohmelfs keys init --hosts host1,host2,host3'
for host in "${hosts[@]}"; do
    cp "$work/host1/root/pohmelfs-keys/$host.key" "$work/$host/root/"
    on "$host" "pohmelfs init --hosts host1,host2,host3 --start --key /root/$host.key"
done
await is_healthy

step "the package restarts no server while another machine is down"
pid='systemctl show --value -p MainPID pohmelfs'
before=$(on host1 "$pid")
on host3 'systemctl stop pohmelfs'
says host1 'dpkg -i pohmelfs_*.deb' 'NOT restarted'
[ "$(on host1 "$pid")" = "$before" ]
on host3 'systemctl start pohmelfs'
await is_healthy
on host1 'dpkg -i before/*.deb'
await is_healthy

writers=()
for host in "${hosts[@]}"; do
    on "$host" 'pohmelfs mount /mnt'
    on "$host" '. writer' &
    writers+=($!)
    on "$host" 'python3 database.py write "/mnt/$HOSTNAME-databases" /root' &
    writers+=($!)
done
writers_go_on
locks_are_held

for host in "${hosts[@]}"; do
    step "the package replaces the mount and the servers of $host"
    older=$(on "$host" 'cksum /usr/bin/pohmelfs')
    on "$host" 'dpkg -i pohmelfs_*.deb >/tmp/upgraded; grep "/mnt is served by" /tmp/upgraded'
    [ "$(on "$host" 'cksum /usr/bin/pohmelfs')" != "$older" ]
    await is_healthy
    await on "$host" 'test -z "$(find /proc/[0-9]*/exe -lname "*/pohmelfs* (deleted)")"'
    writers_go_on
    locks_are_held
done

step "the format level rises, and the locks are still held"
on host1 'pohmelfs cluster upgrade --key /root/pohmelfs-keys/admin.key'
writers_go_on
locks_are_held

step "no call has failed, and every file and database is whole"
for host in "${hosts[@]}"; do touch "$work/$host/root/stop"; done
for writer in "${writers[@]}"; do wait "$writer"; done
for host in "${hosts[@]}"; do
    on "$host" 'pohmelfs fs get -r "/$HOSTNAME" /tmp; cd "/tmp/$HOSTNAME"; cmp log /root/saved
        while read -r n; do dd if=/packages/file bs=20k skip=$((n % 400)) count=1 status=none | cmp - "$n"; done <log
        echo "$HOSTNAME has saved $(wc -l <log) files"'
    on "$host" 'pohmelfs fs get -r "/$HOSTNAME-databases" /tmp; python3 database.py check "/tmp/$HOSTNAME-databases" /root'
done
on host1 'pohmelfs check --deep --key /root/pohmelfs-keys/admin.key'
