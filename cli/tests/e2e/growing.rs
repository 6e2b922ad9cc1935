//! Programs follow a file that grows. The kernel pads its last page with zeros, which they must never get.

use std::fs::File;
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use rustix::fs::{MemfdFlags, memfd_create, sendfile};
use test_tier::pick;

use crate::common::cluster::{Cluster, Options, eventually};
use crate::common::files::{Random, StopAtEnd, create, open_append};

const BYTE: u8 = b'x';

/// Reads from an offset on, by read(2) or by sendfile(2). Returns the number of bytes.
fn read_checked(file: &File, mut offset: u64, sends: bool) -> u64 {
    let (mut bytes, start) = (vec![0; 64 << 10], offset);
    let len = if sends {
        let copy = File::from(memfd_create("copy", MemfdFlags::CLOEXEC).unwrap());
        sendfile(&copy, file, Some(&mut offset), bytes.len()).unwrap();
        copy.read_at(&mut bytes, 0).unwrap()
    } else {
        file.read_at(&mut bytes, offset).unwrap()
    };
    let wrong = bytes[..len].iter().filter(|byte| **byte != BYTE).count();
    assert_eq!(wrong, 0, "of {len} bytes from {start} on; by sendfile: {sends}");
    len as u64
}

fn append(path: &Path, len: usize) {
    let mut file = open_append(path).unwrap();
    file.write_all(&vec![BYTE; len]).unwrap();
    file.sync_all().unwrap();
}

#[test]
fn file_grows_while_its_last_page_is_on_the_way() {
    let cluster = Cluster::up(Options::wan("geo3").regions(&["us", "ap"]));
    let near = cluster.second_mount("us", &[]);
    for round in 0..pick(8, 32) {
        let name = format!("us/{round}");
        // The blob is far away, and the metadata are near.
        create(&cluster.path("ap", &name), &[BYTE; 10_000]).unwrap();
        cluster.globalfs_ok(&["sync", near.to_str().unwrap()]);
        cluster.sync("ap", "us");
        let (file, grown) = (File::open(cluster.path("us", &name)).unwrap(), near.join(&name));
        scope(|threads| {
            for _ in 0..4 {
                threads.spawn(|| read_checked(&file, 8192, round % 2 == 1));
            }
            sleep(Duration::from_millis(15));
            append(&grown, 100);
            while file.metadata().unwrap().len() < 10_100 {
                sleep(Duration::from_millis(1));
            }
        });
        assert_eq!(read_checked(&file, 0, false), 10_100);
    }
}

#[test]
fn followers_on_the_writing_mount_and_on_another_get_only_what_was_written() {
    follow_appends(false);
}

#[test]
fn followers_get_only_what_was_written_while_their_mount_has_unflushed_data_of_the_file() {
    follow_appends(true);
}

fn follow_appends(overwrites: bool) {
    let cluster = Cluster::up(Options::wan("geo3-fast").regions(&["us", "eu"]));
    let (written, until) = (
        cluster.path("us", "eu/log"),
        Instant::now() + Duration::from_secs(pick(3, 40)),
    );
    create(&written, &[BYTE]).unwrap();
    cluster.sync("us", "eu");
    let is_over = AtomicBool::new(false);
    scope(|threads| {
        for (region, sends) in [("eu", false), ("eu", true), ("us", false), ("us", true)].repeat(2) {
            let (file, is_over) = (File::open(cluster.path(region, "eu/log")).unwrap(), &is_over);
            threads.spawn(move || {
                let mut offset = 0;
                while !is_over.load(Ordering::Relaxed) {
                    if sends {
                        file.metadata().unwrap();
                    }
                    offset += read_checked(&file, offset, sends);
                    sleep(Duration::from_millis(1));
                }
                if offset == 0 {
                    eventually(&format!("{region} to see something"), || {
                        (read_checked(&file, 0, sends) > 0).then_some(())
                    });
                }
            });
        }
        let (_stop, mut random) = (StopAtEnd(&is_over), Random::new(1));
        let open = || {
            File::options()
                .read(true)
                .write(true)
                .open(cluster.path("eu", "eu/log"))
                .unwrap()
        };
        let overwritten = overwrites.then(open);
        while Instant::now() < until {
            overwritten
                .iter()
                .for_each(|file| file.write_all_at(&[BYTE], 0).unwrap());
            append(&written, [7, 7, 300, 40_000][random.below(4) as usize]);
        }
    });
}

/// The mount gives the kernel a size by storing the last byte. If that byte begins a page, the kernel pads the page, and
/// the next append must not turn the padding into content.
#[test]
fn followers_get_only_what_was_written_if_the_last_byte_often_begins_a_page() {
    let cluster = Cluster::up(Options::wan("geo3-fast").regions(&["us", "eu"]));
    let path = cluster.path("eu", "eu/log");
    let until = Instant::now() + Duration::from_secs(pick(3, 40));
    create(&path, &[BYTE]).unwrap();

    let is_over = AtomicBool::new(false);
    scope(|threads| {
        for sends in [false, true, true] {
            let file = File::open(&path).unwrap();
            let is_over = &is_over;
            threads.spawn(move || {
                let mut offset = 0;
                while !is_over.load(Ordering::Relaxed) {
                    offset += read_checked(&file, offset, sends);
                    sleep(Duration::from_micros(50));
                }
            });
        }

        let _stop = StopAtEnd(&is_over);
        let mut file = open_append(&path).unwrap();
        let rest_of_page = vec![BYTE; rustix::param::page_size() - 7];
        while Instant::now() < until {
            file.write_all(&[BYTE; 7]).unwrap();
            file.write_all(&rest_of_page).unwrap();
        }
    });
}
