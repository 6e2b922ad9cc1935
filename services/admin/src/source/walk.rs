//! Reads the *slices*, the ranges of imported objects, that the groups' files and their past versions refer to.
//!
//! A *survey* asks one voter of a group to scan its rows, and to send each blob with its `Places`: the regions that
//! have it or are to get it. A `Walk` surveys several groups through one network endpoint.

use cluster::config::Group;
use cluster::error::{ErrorKind, Failure, Result};
use cluster::progress::Counter;
use fs_client::connect::members::Members;
use fs_client::connect::{self, ClientOptions};
use maintenance::survey;
use metadata::check::ScanFact;
use metadata::check::survey::Survey;
use metadata::wire::copies::Places;
use metadata::wire::types::BlobRef;
use multicast::ids::GroupId;
use net::Endpoint;
use serde::{Deserialize, Serialize};

use crate::operator::Operator;

/// A slice to which a group refers.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Held {
    pub group: GroupId,
    pub blob: BlobRef,
    pub places: Places,
    /// The reference is that of a past version. A file may have another.
    pub is_past: bool,
}

/// What the surveys of several groups have in common.
pub(super) struct Walk<'a> {
    endpoint: Endpoint,
    members: Members<'a>,
    counter: Counter,
}

impl<'a> Walk<'a> {
    pub(super) async fn begin(operator: &Operator<'a>, client_options: &ClientOptions) -> Result<Walk<'a>> {
        let (endpoint, _) = connect::endpoint(operator.cluster, client_options)?;
        let members = Members::ask(operator.client, operator.cluster).await;
        Ok(Walk {
            endpoint,
            members,
            counter: operator.progress.count("rows"),
        })
    }

    /// Asks one voter after the other until one has answered in full. So `see` may get a slice more than once.
    pub(super) async fn slices_of(
        &self,
        group: &Group,
        mut see: impl FnMut(Held) -> std::result::Result<(), metadata::Error>,
    ) -> Result {
        let mut surveyed = Err(Failure::new(
            ErrorKind::Unavailable,
            format!("group {} has no voter", group.name),
        ));
        for node in self.members.voters(group.id) {
            let mut follows_past = false;
            let asked = Survey {
                blobs: true,
                ..Survey::default()
            };
            surveyed = survey::ask(&self.endpoint, group, node, asked, &self.counter, |fact| {
                let is_past = std::mem::replace(&mut follows_past, matches!(fact, ScanFact::Past { .. }));
                match fact {
                    ScanFact::Held { blob, places, .. } if blob.slice().is_some() => see(Held {
                        group: group.id,
                        blob,
                        places,
                        is_past,
                    }),
                    _ => Ok(()),
                }
            })
            .await;
            if surveyed.is_ok() {
                break;
            }
        }
        surveyed
    }

    pub(super) async fn end(self) {
        self.endpoint.close().await;
    }
}
