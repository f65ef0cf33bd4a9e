# Sourced in an empty directory, with deploy/trial as $0: a machine below `root`, and stand-ins for all tools that would change a real one.
# They log to `calls`. `kubectl get KIND` prints the file `api/KIND`, and a call fails if it matches $FAIL.
mkdir -p tools api deploy target/install root/{etc/systemd/system,var/lib,srv}
cp "$0" deploy/trial
touch target/install/rds-csi.tgz root/etc/fstab calls
echo 1234 >root/etc/machine-id
echo one >api/namespace
printf '9999 other 192.0.2.9\n1234 here 192.0.2.1 2001:db8::1\n' >api/nodes
cat >target/install/rds-csi <<'END'
#!/bin/bash
call="${0##*/} $*"
echo "$call" >>calls
[[ $call != *' setup '* ]] || install -D /dev/null root/etc/rds-csi/pools/trial.toml
[[ $call != $FAIL ]] || exit 1
case $call in
id*) echo 0 ;;
'kubectl get'*) [ ! -e "api/${2%/*}" ] || cat "api/${2%/*}" ;;
'kubectl delete pv '*pvc-?) sed -i "/${call##* }/d" api/pv ;;
'helm uninstall'*) [ -z "$LATE_VOLUME" ] || echo "$LATE_VOLUME" >>api/pv ;;
wipefs*) echo "$SIGNATURE" ;;
losetup*--associated*) echo /dev/trial-loop ;;
*--help*) echo "${FLAGS---with-data}" ;;
findmnt*) echo UUID=1 ;;
findfs*) cat formatted ;;
*' setup '*) echo "$4" >formatted ;;
*--erase-disk*) rm formatted root/etc/rds-csi/pools/trial.toml ;;
esac
END
chmod +x target/install/rds-csi
for tool in id kubectl helm systemctl sshd ssh-keygen wipefs losetup findfs findmnt nft sync; do
    ln -s ../target/install/rds-csi tools/$tool
done
export PATH=$PWD/tools:$PATH TRIAL_ROOT=$PWD/root
driver=rds.csi.srvlab.io
files() { find root | sort; }
bare=$(files)
is_bare() { [ "$(files)" = "$bare" ]; }
never() { ! grep -E -e "$1" calls; }
fails() { ! "$@"; }

# With the example.
running() {
    deploy/trial up "$@"
    echo CSIDriver rds-csi-trial >api/csidriver
    echo 192.0.2.1:4421 /var/lib/kubelet >api/daemonset
    printf '%s\n' "$driver pvc-1 Bound default/example" 'other.example foreign Bound default/data' >api/pv
    echo "$driver default/example" >api/pvc
    echo example >api/pod
}

# refuses MESSAGE ARGUMENT...
refuses() {
    before=$(files)
    : >calls
    fails deploy/trial "${@:2}" 2>errors
    grep -F -e "$1" errors
    [ "$(files)" = "$before" ]
    fails grep -vE '^(id|kubectl get|helm list|wipefs --no-act) ' calls
}
