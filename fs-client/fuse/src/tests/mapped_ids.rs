//! The tree as a container with a user namespace sees it.

use super::*;

/// Mounts a folder at another place with ids from 100000 on, makes a file there as one of them, and tells whose files
/// are.
const SCRIPT: &str = r"
import ctypes, os, signal, sys
libc = ctypes.CDLL(None, use_errno=True)
def call(number, *arguments):
    result = libc.syscall(number, *(ctypes.c_long(a) if isinstance(a, int) else a for a in arguments))
    if result < 0: raise OSError(ctypes.get_errno(), 'system call %d' % number)
    return result
source, target = sys.argv[1:3]
r, w = os.pipe()
child = os.fork()
if child == 0:
    libc.unshare(0x10000000)
    os.write(w, b'x'); signal.pause()
os.read(r, 1)
for kind in ('uid', 'gid'):
    with open('/proc/%d/%s_map' % (child, kind), 'w') as f: f.write('0 100000 1000')
namespace = os.open('/proc/%d/ns/user' % child, os.O_RDONLY)
# open_tree, mount_setattr with MOUNT_ATTR_IDMAP, move_mount
tree = call(428, -100, source.encode(), 1 | os.O_CLOEXEC)
attributes = (ctypes.c_uint64 * 4)(0x100000, 0, 0, namespace)
call(442, tree, b'', 0x1000, ctypes.byref(attributes), 32)
call(429, tree, b'', -100, target.encode(), 4)
os.kill(child, 9); os.waitpid(child, 0)
print(os.stat(target + '/ours').st_uid)
os.setgroups([]); os.setgid(100007); os.setuid(100007)
open(target + '/theirs', 'w').close()
print(os.stat(target + '/theirs').st_uid, os.stat(source + '/theirs').st_uid)
";

#[test]
fn tree_is_seen_and_changed_with_mapped_ids() {
    require_linux([6, 12]);
    let mut fixture = Fixture::new(1, KernelCache::Attributes);
    let (here, mapped) = (fixture.path(0, ""), fixture.folder.path().join("mapped"));
    fs::set_permissions(fixture.folder.path(), fs::Permissions::from_mode(0o755)).unwrap();
    fs::create_dir(&mapped).unwrap();
    sh("touch ours && chmod 777 .", &here);
    let output = python(SCRIPT, [&here, &mapped]);
    let _not_there = rustix::mount::unmount(&mapped, rustix::mount::UnmountFlags::DETACH);
    assert_eq!(
        String::from_utf8_lossy(&output.stdout),
        "100000\n100007 7\n",
        "{output:?}"
    );
    fixture.unmount_all();
}
