# Stand-ins for the hosts of test_guide.py, which runs this in its own namespaces, from /mnt.
#
# A host is a mount and a network namespace, in which /etc, /opt, /run, /usr/local/bin and /var are
# its own. There is only one user, so the service's user already exists, with the id 0.

export no_proxy='*' PIP_NO_INDEX=1 PIP_NO_DEPS=1 PATH=/mnt/bin:/usr/local/bin:$PATH
ip link set lo up; ip link add lan type bridge; ip link set lan up
ip address add 10.0.0.100/24 dev lan
mkdir -p bin hosts backup

# Runs a script on a host: on ADDRESS SCRIPT
cat > bin/on <<'END'
#!/bin/bash
exec nsenter --preserve-credentials --mount --net --target "$(cat /mnt/hosts/$1/pid)" \
  bash -e -o pipefail -c "cd /mnt/hosts/$1/home; $2"
END
cat > bin/ssh <<'END'
#!/bin/bash
exec on "${1#root@}" "${*:2}"
END
cat > bin/scp <<'END'
#!/bin/bash
host=${!#}; host=${host#root@}
cp "${@:1:$#-1}" "/mnt/hosts/${host%:}/home"
END
ln -s /bin/false bin/useradd
cat > bin/journalctl <<'END'
#!/bin/bash
tail /run/journal
END
# The units' own commands run.
cat > bin/systemctl <<'END'
#!/bin/bash
unit=${!#}; unit=/etc/systemd/system/${unit%.service}.service
pid=$(cat /run/service 2> /dev/null) && kill -0 "$pid" 2> /dev/null || pid=0
commands() { sed -n "s/^$1=//p" "$unit" | sed 's/\$\$/$/g'; }
case "$*" in
  *MainPID*) echo $pid ;;
  *ActiveState*) [ $pid = 0 ] && echo inactive || echo active ;;
  *stop\ stele* | restart\ stele.service)
    [ $pid = 0 ] || kill $pid
    while [ $pid != 0 ] && kill -0 $pid 2> /dev/null; do sleep 0.1; done
    [ "$1" = restart ] || exit 0
    setsid sh -c "cd /; exec $(commands ExecStart)" >> /run/journal 2>&1 < /dev/null &
    echo $! > /run/service ;;
  start\ stele-*)
    (commands ExecStartPre; commands ExecStart) | sh -e && result=success
    commands ExecStopPost | SERVICE_RESULT=$result sh -e; [ "$result" ] ;;
esac
END
chmod +x bin/{on,ssh,scp,journalctl,systemctl}

# Boots a host that has the wheel's program, which stands in for that of stele.pyz.
new_host() {
  local root=/mnt/hosts/$1
  mkdir -p $root/{home,var/lib,run/systemd/system,opt/stele,usr/local/bin,work/{etc,opt,bin}}
  mkdir -p $root/etc/{default,systemd/system}
  (grep -v ^stele: /etc/passwd; echo 'stele:x:0:0::/:/bin/false') > $root/etc/passwd
  unshare --mount --net sh -ec "
    for part in etc opt usr/local/bin; do
      mount -t overlay -o lowerdir=/\$part,upperdir=$root/\$part,workdir=$root/work/\${part##*/} \
        overlay /\$part
    done
    mount --bind $root/var /var; mount --bind $root/run /run; mount --bind /mnt/program /opt/stele
    echo \$\$ > $root/pid; exec sleep infinity" &
  until [ -s $root/pid ]; do kill -0 $!; sleep 0.1; done
  ip link add host$! up master lan type veth peer eth0 netns $!
  on $1 "ip link set lo up; ip link set eth0 up; ip address add $1/24 dev eth0"
  cp program/stele.pyz $root/home
}

lose_host() {
  local pid=$(cat hosts/$1/pid)
  kill -KILL -- -$(cat hosts/$1/run/service); ip link delete host$pid; kill $pid
  ip neighbour flush dev lan
  mv hosts/$1 hosts/lost-$pid
}

trap 'tail -n 30 hosts/*/run/journal >&2' EXIT
