//! Departures from a local file system that `docs/semantics.md` lists under "Refused".

use std::io::IoSlice;
use std::os::fd::AsRawFd;
use std::os::unix::fs::DirEntryExt;
use std::process::{Command, Stdio};

use rustix::fs::IFlags;
use rustix::io::ReadWriteFlags;

use super::*;
use crate::common::cluster::run_ok;

#[test]
fn departures_from_local_file_systems_are_as_documented() {
    let cluster = Cluster::shared();
    let here = cluster.path("us", "us/departures");
    fs::create_dir(&here).unwrap();
    let place = Place {
        what: String::new(),
        here,
        there: "eu",
        cluster: &cluster,
    };
    inode_flags_cannot_be_set(&place);
    running_program_is_protected_only_on_its_mount(&place);
    listing_shows_another_number_for_a_directory_moved_elsewhere(&place);
    write_with_noappend_is_appended(&place);
    writes_with_the_append_flag_overwrite_each_other_across_mounts(&place);
    lease_is_not_broken_by_another_mount(&place);
}

fn inode_flags_cannot_be_set(place: &Place) {
    let file = File::create(place.here.join("flags")).unwrap();
    for flag in [IFlags::IMMUTABLE, IFlags::APPEND] {
        let error = rustix::fs::ioctl_setflags(&file, flag).unwrap_err();
        assert!([Errno::NOTTY, Errno::OPNOTSUPP].contains(&error), "{error}");
    }
}

fn running_program_is_protected_only_on_its_mount(place: &Place) {
    let program = place.here.join("cat");
    // In another process: a child that this one forks meanwhile would hold the file open for writing.
    let mut copy = Command::new("cp");
    copy.arg("/bin/cat").arg(&program);
    run_ok(copy, HANG);
    let mut running = Command::new(&program)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    refused(File::options().write(true).open(&program), Errno::TXTBSY);
    File::options().write(true).open(place.there("cat")).unwrap();
    // The safe way to update it.
    create(&place.there("new"), b"another program").unwrap();
    fs::rename(place.there("new"), place.there("cat")).unwrap();
    assert_eq!(text(&place.back("cat")), "another program");
    running.stdin.take().unwrap().write_all(b"alive").unwrap();
    assert_eq!(running.wait_with_output().unwrap().stdout, b"alive");
}

fn listing_shows_another_number_for_a_directory_moved_elsewhere(place: &Place) {
    fs::create_dir_all(place.here.join("parent/old")).unwrap();
    let held = File::open(place.here.join("parent/old")).unwrap();
    let number = held.metadata().unwrap().ino();
    fs::rename(place.there("parent/old"), place.there("parent/new")).unwrap();
    let listed = |parent: PathBuf| fs::read_dir(parent).unwrap().next().unwrap().unwrap().ino();
    assert_ne!(listed(place.back("parent")), number);
    assert_eq!(fs::metadata(place.here.join("parent/new")).unwrap().ino(), number);
    assert_eq!(listed(place.there("parent")), number);
}

fn write_with_noappend_is_appended(place: &Place) {
    let path = place.here.join("log");
    create(&path, b"old").unwrap();
    let no_append = ReadWriteFlags::from_bits_retain(libc::RWF_NOAPPEND as u32);
    match rustix::io::pwritev2(open_append(&path).unwrap(), &[IoSlice::new(b"new")], 0, no_append) {
        Ok(_) => assert_eq!(text(&path), "oldnew"),
        // Linux before 6.9 lacks the flag.
        Err(error) => assert_eq!(error, Errno::OPNOTSUPP),
    }
}

fn writes_with_the_append_flag_overwrite_each_other_across_mounts(place: &Place) {
    create(&place.here.join("shared"), b"old").unwrap();
    let paths = [place.here.join("shared"), place.there("shared")];
    let files = paths.map(|path| File::options().write(true).open(path).unwrap());
    for file in &files {
        rustix::io::pwritev2(file, &[IoSlice::new(b"new")], 0, ReadWriteFlags::APPEND).unwrap();
    }
    drop(files);
    assert_eq!(text(&place.back("shared")), "oldnew");
}

/// The kernel's NFS server builds its delegations on leases.
#[allow(unsafe_code)]
fn lease_is_not_broken_by_another_mount(place: &Place) {
    create(&place.there("leased"), b"old").unwrap();
    let file = File::open(place.back("leased")).unwrap();
    // SAFETY: both commands take an integer and touch no memory.
    let lease = |command| unsafe { libc::fcntl(file.as_raw_fd(), command, libc::F_RDLCK) };
    assert_eq!(lease(libc::F_SETLEASE), 0);
    fs::write(place.there("leased"), b"new").unwrap();
    assert_eq!(text(&place.back("leased")), "new");
    assert_eq!(lease(libc::F_GETLEASE), libc::F_RDLCK);
}
