# Builds a disposable host at the empty directory $1, inside new namespaces, and keeps it until stdin closes.
# Its root is an overlay whose changes stay in memory. The other arguments are directories to share read-only.
mount -t tmpfs -o size=64g none "$1"
cd "$1"
shift
mkdir upper work root
mount -t overlay -o lowerdir=/,upperdir=upper,workdir=work none root
cd root
for directory in dev mnt run tmp; do mount -t tmpfs -o size=64g none $directory; done
for directory; do mount --mkdir --bind -o ro "$directory" ".$directory"; done
cp -a /dev/{null,zero,random,urandom,tty,fuse,fd,stdin,stdout,stderr} dev
mkdir -p dev/shm dev/pts tmp/home/work
mount -t devpts -o ptmxmode=666 none dev/pts
ln -s pts/ptmx dev/ptmx
mount -t proc -o ro none proc
pivot_root . .
umount --lazy .
cd /
hostname db1
echo 127.0.0.1 localhost db{1,2,3}{,.example} > /etc/hosts
ip link set lo up
echo ready
exec tini cat
