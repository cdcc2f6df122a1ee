# shellcheck shell=bash
# Part of run.sh: a new machine replaces host1, and a member gets fast disks, each by one command.

step "one command replaces a dead machine, and can be repeated"
on host1 'cd; pohmelfs keys server host4'
cut_power host1
boot 4
cp "${work:?}/host1/root/pohmelfs-keys/host4.key" "$work/host4/root/"
on host4 'dpkg -i next/*.deb'
says host2 'pohmelfs cluster retire host1' 'survive no failure'
join='pohmelfs init --join host2 --start --key /root/host4.key --replace host1'
says host4 "mkdir /unmounted; $join --data-dirs /unmounted" 'mount its disk'
on host4 "test ! -e /etc/pohmelfs/pohmelfs.toml; $join"
fails host4 'grep -e host1:7000 -e "join = true" /etc/pohmelfs/pohmelfs.toml'
on host4 "$join; pohmelfs fs cat /file | cmp - file"
await is_healthy
on host2 'pohmelfs init --join host2 --start; grep "address = .host4:" /etc/pohmelfs/pohmelfs.toml'
fails host2 'grep host1:7000 /etc/pohmelfs/pohmelfs.toml'

step "one command gives a member fast disks"
on host4 'mkdir /ssd; mount -t tmpfs tmpfs /ssd; pohmelfs init --join host2 --start --fast-dirs /ssd'
await on host4 'pohmelfs health host4:7060'
fails host4 'grep "^meta_servers.*host1" /etc/pohmelfs/pohmelfs.toml'
on host4 'systemctl stop pohmelfs'
