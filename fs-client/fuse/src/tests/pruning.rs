//! The inode table of a mount that has seen more files than fit.

use super::*;

const BYTES_MAX: usize = 64 << 10;

#[test]
fn walk_leaves_the_table_within_its_bound_and_what_is_in_use_in_place() {
    require_linux([6, 18]);
    let mut fixture = Fixture::new(0, KernelCache::On);
    let root = fixture.folder.path().join("mount");
    fs::create_dir(&root).unwrap();
    let options = MountOptions {
        inode_bytes_max: BYTES_MAX,
        ..MountOptions::default()
    };
    let fs = fixture.runtime.block_on(fixture.cluster.fs(fixture.folder.path()));
    let mounted = fixture
        .runtime
        .block_on(KernelMount::start(fs.clone(), &options, &root, None, |_| Ok(())))
        .unwrap();
    fixture.mounts.push(TestMount {
        path: root.clone(),
        fs: fs.clone(),
        mounted: Some(mounted),
    });
    sh(
        "mkdir -p top work/below; echo kept >open; mount -t tmpfs none top; touch top/inside",
        &root,
    );
    let open = File::open(root.join("open")).unwrap();
    let mut resident = Command::new("sleep")
        .arg("600")
        .current_dir(root.join("work/below"))
        .spawn()
        .unwrap();
    sh(
        "for d in $(seq 20); do mkdir $d; (cd $d; touch $(seq 100)); done",
        &root,
    );
    let walked = sh("find [0-9]* -type f -printf '%s\\n' | wc -l", &root);

    let started = std::time::Instant::now();
    let mut is_within = false;
    while !is_within && started.elapsed() < HANG {
        std::thread::sleep(Duration::from_millis(10));
        is_within = fs.table().bytes() <= BYTES_MAX;
    }

    // A name that was invalidated would show as deleted.
    let place = |link: String| fs::read_link(link).unwrap();
    let places = [
        format!("/proc/{}/cwd", resident.id()),
        format!("/proc/self/fd/{}", open.as_raw_fd()),
    ]
    .map(place);
    resident.kill().and_then(|()| resident.wait()).unwrap();
    assert_eq!(sh("ls top; umount top", &root), "inside\n");
    assert_eq!(places, ["work/below", "open"].map(|name| root.join(name)));
    assert_eq!(
        (std::io::read_to_string(open).unwrap().as_str(), walked.trim()),
        ("kept\n", "2000")
    );
    assert!(is_within, "{} bytes", fs.table().bytes());
    fixture.unmount_all();
}
