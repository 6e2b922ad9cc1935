//! Tells the program whether it is a release build. `debug_assertions` cannot: they are off in both profiles.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rustc-check-cfg=cfg(dev_build)");
    if std::env::var("PROFILE").is_ok_and(|profile| profile != "release") {
        println!("cargo::rustc-cfg=dev_build");
    }
}
