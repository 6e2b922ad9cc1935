//! The imports that the nodes run by themselves, for `globalfs import --follow`.
//!
//! They are the command's own passes. Nobody can be asked, so an empty listing deletes nothing, and a target that a user
//! has removed is not made again.

use cluster::config::sources::{FollowedImport, is_within};
use cluster::error::{ErrorKind, Failure, OrKind, Result};
use datastore::SourceListing;
use fs_client::connect::attachment::learn_rules;
use fs_client::connect::client_failure;
use fs_client::{Attr, FileKind, GroupId};
use futures::StreamExt;
use futures::future::join_all;
use futures::stream;
use metadata::wire::sources::SourceState;
use metadata::wire::types::{InodeId, NodeRef};

use super::pass::{Mode, Pass};
use super::prepare::{Prepared, choose_origin, may_delete};
use super::report::{Outcome, Report};
use crate::operator::Operator;
use crate::source;

/// Repeats an import. It deletes too, unless the source's adoption has begun.
pub async fn repeat(operator: &Operator<'_>, source: &str, followed: &FollowedImport) -> Result<Report> {
    let prepared = prepare_followed(operator, source, followed).await?;
    let pass = Pass::new(operator, &prepared, Mode::Real);
    pass.import_all(may_delete(operator.cluster, source)).await?;
    Ok(pass.finish())
}

/// As [`repeat`], for some objects alone. Keys outside the imported folder are ignored.
pub async fn refresh(
    operator: &Operator<'_>,
    source: &str,
    followed: &FollowedImport,
    keys: &[String],
) -> Result<Report> {
    let prepared = prepare_followed(operator, source, followed).await?;
    let pass = Pass::new(operator, &prepared, Mode::Real);
    let mut keys = Vec::from_iter(
        keys.iter()
            .filter(|key| is_within(key, &followed.folder) && **key != followed.folder),
    );
    keys.sort();
    keys.dedup();

    let answers = join_all(keys.iter().map(|key| pass.ask_source(key))).await;
    let mut objects = Vec::new();
    let mut gone_paths = Vec::new();
    for (key, answer) in keys.iter().zip(answers) {
        let path = prepared.path_of(key);
        match answer {
            Ok(Some(object)) => objects.push(Ok(object)),
            Ok(None) => gone_paths.push(path),
            Err(error) => pass.note(path, Ok(Outcome::Failed(error.to_string())))?,
        }
    }
    pass.import_objects(stream::iter(objects).boxed(), |_| Ok(true)).await?;
    if !gone_paths.is_empty() && may_delete(operator.cluster, source) && has_any_file(&prepared).await? {
        pass.delete_paths(&gone_paths).await?;
    }
    Ok(pass.finish())
}

/// Whether the folder has an object that does more than mark a folder.
async fn has_any_file(prepared: &Prepared) -> Result<bool> {
    let mut objects = prepared.listing.objects(&prepared.folder);
    while let Some(object) = objects.next().await {
        let object = object.map_err(|error| prepared.listing_failure(error))?;
        if !prepared.place(object).is_marker() {
            return Ok(true);
        }
    }
    Ok(false)
}

async fn prepare_followed(operator: &Operator<'_>, name: &str, followed: &FollowedImport) -> Result<Prepared> {
    let entry = source::find(operator.cluster, name)?;
    if entry.state >= SourceState::Closed {
        return Err(source::being_removed(name));
    }
    learn_rules(operator.client, operator.cluster, &followed.region);

    let node = NodeRef {
        ino: InodeId(followed.directory),
        kind: FileKind::Directory,
        home: GroupId(followed.home),
    };
    let target = operator
        .client
        .fs()
        .trees()
        .follow(node)
        .await
        .map_err(client_failure)?;
    let Some(target) = target.filter(|target| target.nlink > 0) else {
        let problem = format!(
            "the directory of a followed import of source {name} was removed: run `globalfs source unfollow {name}`, \
             and import again what is still wanted"
        );
        return Err(Failure::new(ErrorKind::Conflict, problem));
    };
    Ok(Prepared {
        name: name.to_owned(),
        bucket: entry.bucket.clone(),
        listing: SourceListing::open(&entry.bucket).or_kind(ErrorKind::Config)?,
        folder: followed.folder.clone(),
        origin: choose_origin(operator, &target, &followed.region).await?,
        nearest_directory: Attr::clone(&target),
        missing_names: Vec::new(),
        region: followed.region.clone(),
        options: followed.options,
    })
}
