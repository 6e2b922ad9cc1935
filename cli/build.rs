//! Tells the program whether it is a release build. `debug_assertions` cannot: they are off in both profiles.
//!
//! A development build is linked to a fixed address. It has 300,000 relocations, which would cost each process of a
//! local cluster 11 MiB.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rustc-check-cfg=cfg(dev_build)");
    if std::env::var("PROFILE").is_ok_and(|profile| profile != "release") {
        println!("cargo::rustc-cfg=dev_build");
        println!("cargo::rustc-link-arg-bins=-no-pie");
    }
}
