//! Warns of certificates that expire soon or have expired: those that the nodes report, and those on this machine.

use std::collections::BTreeMap;
use std::time::SystemTime;

use cluster::config::Cluster;
use net::Trust;

use super::NodeReport;
use super::alarms::Alarm;

const DAY_S: u64 = 86_400;
/// The warning begins this long before a certificate expires.
const NOTICE_S: u64 = 30 * DAY_S;
/// The name under which the certificate authority is listed among the holders.
const AUTHORITY: &str = "the cluster's authority";

/// One warning for each holder whose certificate expires within the notice period, or has expired.
pub fn alarms(cluster: &Cluster, nodes: &[NodeReport<'_>]) -> Vec<Alarm> {
    let mut expiries = on_this_machine(cluster).unwrap_or_default();
    for status in nodes.iter().flat_map(|node| &node.answer) {
        expiries.extend(
            status
                .observations
                .certificate_expires_unix_s
                .map(|at| (format!("node {}", status.name), at)),
        );
    }

    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    expiries
        .into_iter()
        .filter_map(|(holder, at)| alarm(&holder, at.checked_sub(now)))
        .collect()
}

/// When the certificates on this machine expire, in Unix seconds, by holder. Removed nodes are left out, and of several
/// authorities only the one that lasts longest counts.
fn on_this_machine(cluster: &Cluster) -> Option<BTreeMap<String, u64>> {
    let trust = Trust::load(&cluster.authority_file()).ok()?;
    let authority = trust
        .authorities()
        .ok()?
        .into_iter()
        .map(|(_, info)| info.expires_unix_s)
        .max()?;

    let files = std::fs::read_dir(&cluster.tls)
        .ok()?
        .flatten()
        .map(|entry| entry.path());
    let certificates = files.filter(|path| path.extension().is_some_and(|ending| ending == "crt"));
    let described = certificates.filter_map(|path| net::pki::describe(&path, &trust).ok());
    let present = described.filter(|(holder, ..)| cluster.removed.iter().all(|node| node.name != holder.name));
    let members = present.map(|(holder, info, _)| (format!("{} {}", holder.role, holder.name), info.expires_unix_s));
    Some(members.chain([(AUTHORITY.to_owned(), authority)]).collect())
}

/// `seconds_left` is `None` if the certificate has expired.
fn alarm(holder: &str, seconds_left: Option<u64>) -> Option<Alarm> {
    let what = match seconds_left {
        Some(NOTICE_S..) => return None,
        Some(left) => format!("the certificate of {holder} expires within {} days", left / DAY_S + 1),
        None => format!("the certificate of {holder} has expired, so it can make no new connection"),
    };
    let action = match holder {
        AUTHORITY => "Replace the authority: see `globalfs identity --help`.",
        _ => "Run `globalfs identity renew` where ca.key is, and copy the new files to that machine.",
    };
    Some(Alarm {
        is_problem: false,
        what,
        action: action.into(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warning_begins_a_month_ahead() {
        let said = |left| alarm("node us-1", left).map(|alarm| alarm.what).unwrap_or_default();
        assert_eq!(said(Some(30 * DAY_S)), "");
        assert!(said(Some(3 * DAY_S - 1)).ends_with("within 3 days"));
        assert!(said(None).contains("has expired"));
    }
}
