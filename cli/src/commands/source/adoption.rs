//! `globalfs source adopt` and `globalfs source remove`, which end the cluster's dependence on an imported bucket.

use admin::operator::Operator;
use admin::source::{self, Objects, Proof};
use cluster::error::Result;
use cluster::text::{counted, plain};
use fs_client::connect::ClientOptions;
use indicatif::HumanBytes;
use serde_json::{Value, json};

use crate::exit::Exit;
use crate::output::say;

/// The text names at most this many objects of one kind.
const SHOWN_MAX: usize = 20;

pub(super) async fn adopt(operator: &Operator<'_>, options: &ClientOptions, name: &str, json: bool) -> Result<Exit> {
    let source::Adopted { slices, bytes, proof } = source::adopt(operator, options, name).await?;
    if json {
        let mut report = as_json(name, &proof);
        report["slices"] = slices.into();
        report["bytes"] = bytes.into();
        say!("{report}");
    } else {
        show(&proof);
        say!(
            "adopted {} in {}; nothing needs source {name}",
            HumanBytes(bytes),
            counted(slices, "slice")
        );
    }
    Ok(Exit::Done)
}

pub(super) async fn remove(operator: &Operator<'_>, options: &ClientOptions, name: &str, json: bool) -> Result<Exit> {
    let proof = source::remove(operator, options, name).await?;
    setup::secrets::withdraw_source_keys(operator, name).await?;
    if json {
        let mut report = as_json(name, &proof);
        report["removed"] = true.into();
        say!("{report}");
    } else {
        show(&proof);
        say!("removed source {name}; its objects can be deleted, and its keys should be revoked at their cloud");
    }
    Ok(Exit::Done)
}

fn as_json(name: &str, proof: &Proof) -> Value {
    let mut report = json!(proof);
    report["schema"] = 1.into();
    report["source"] = name.into();
    report
}

fn show(proof: &Proof) {
    show_objects(
        "these objects are gone, so past versions of their files cannot be read",
        &proof.gone,
    );
    show_objects(
        "the copies of these objects differ from what looks like their checksum, or from each other",
        &proof.doubtful,
    );
    say!(
        "read the copies: {} match the source's checksums, and {} had no checksum",
        HumanBytes(proof.checked_bytes),
        HumanBytes(proof.bytes_without_checksum)
    );
}

fn show_objects(heading: &str, objects: &Objects) {
    if objects.count == 0 {
        return;
    }
    say!("{heading} ({}):", counted(objects.count, "version"));
    for key in objects.keys.iter().take(SHOWN_MAX) {
        say!("  {}", plain(key));
    }
    if objects.keys.len() > SHOWN_MAX {
        say!("  --json lists more");
    }
}
