# shellcheck shell=bash disable=SC2016
# A part of run.sh. A restart would take a cluster below format level 8 out of service, so a package leaves it alone.

waits_for_the_level() { # PACKAGE NEXT_PACKAGE
    local pid='systemctl show --value -p MainPID pohmelfs' before
    step "an upgrade restarts no server below level 8, and names the commands that do"
    cp "${root:?}/tests/stored/level-7.tar.xz" "${work:?}/packages/"
    boot 7
    on host7 "dpkg -i $1"'; tar -C /var/lib/pohmelfs -xf level-7.tar.xz meta-1 data-1
        chown -R pohmelfs: /var/lib/pohmelfs; pohmelfs init --hosts 127.0.0.1 --no-keys --start'
    # The other data servers of that cluster are away, so it could not spare this one.
    on host7 'sed -i "/^\[data\]/,\$d" /etc/pohmelfs/pohmelfs.toml; systemctl restart pohmelfs'
    await says host7 'pohmelfs status' 'level 7'
    before=$(on host7 "$pid")

    on host7 "dpkg -i $2 2>/tmp/advice; cat /tmp/advice"
    says host7 'cat /tmp/advice' 'pohmelfs cluster upgrade'
    [ "$(on host7 "$pid")" = "$before" ]

    on host7 'pohmelfs cluster upgrade; $(grep -o "/usr/.*activate --upgrade" /tmp/advice)'
    [ "$(on host7 "$pid")" != "$before" ]
    await says host7 'pohmelfs fs ls /early' sparse
    cut_power host7
}
