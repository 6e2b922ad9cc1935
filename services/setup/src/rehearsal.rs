//! A *rehearsal* lets the node's systemd unit try the bucket before the machine is committed.
//!
//! `setup` and `join` run as root with a shell's environment. The unit has another user, another environment and a
//! sandbox, and an operator may have changed all three. A bucket that works for the command may thus fail for the node.
//!
//! So the command writes a request into the machine's directory, and runs the unit once. A node that finds a request in
//! a directory without `cluster.toml` tries the bucket, writes an answer, and exits.

use std::fs;

use admin::init::FILE_NAME;
use cluster::config::home::Home;
use cluster::error::{ErrorKind, Failure, Result};
use cluster::process;

use crate::Site;
use crate::candidate::Candidate;

/// The file with the bucket to try, and its keys.
const REQUEST: &str = "rehearsal.json";
/// The file with the node's result: success, or an error message.
const ANSWER: &str = "rehearsal-answer.json";

/// The command's side: fails unless the unit of `node` can use the bucket. Does nothing if no unit will run the server.
pub(crate) fn ask(site: &Site, node: &str, candidate: &Candidate) -> Result {
    let Some(run_unit) = site.run_unit else { return Ok(()) };
    let home = &site.home;
    let clear = || {
        [REQUEST, ANSWER]
            .iter()
            .for_each(|name| _ = fs::remove_file(home.0.join(name)))
    };

    clear();
    home.write(REQUEST, serde_json::to_vec(&candidate.for_service())?)?;
    let ran = run_unit(node, &candidate.config);
    let answer = home.read::<std::result::Result<(), String>>(ANSWER);
    clear();

    let problem = match answer? {
        Some(Ok(())) => return Ok(()),
        Some(Err(why)) => format!(
            "cannot use the bucket: {why}. It runs as the user globalfs, sees neither /home nor /tmp, and takes variables \
             such as SSL_CERT_FILE from /etc/default/globalfs-node"
        ),
        None => {
            let why = ran.map_or_else(|failure| failure.message(), |()| "it gave no answer".into());
            format!("does not start ({why}): see `journalctl -u globalfs-node@{node}`")
        }
    };
    Err(Failure::new(
        ErrorKind::Config,
        format!("nothing was changed, because the unit globalfs-node@{node} {problem}"),
    ))
}

/// The node's side: answers the request in the machine's directory. Returns false if there is none.
pub fn answer(home: &Home) -> Result<bool> {
    let request = home
        .read(REQUEST)
        .ok()
        .flatten()
        .filter(|_| !home.0.join(FILE_NAME).exists());
    let Some(request) = request else { return Ok(false) };

    let checked = process::runtime()?.block_on(Candidate::new(request)?.check(None));
    home.write(
        ANSWER,
        serde_json::to_vec(&checked.map_err(|failure| failure.message()))?,
    )?;
    Ok(true)
}
