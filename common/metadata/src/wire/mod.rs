//! All that travels between programs or is logged, with its encoding and the rules that need no state.

pub mod access;
pub mod acl;
pub mod backup;
pub mod birth;
pub mod codec;
pub mod compaction;
pub(crate) mod contribution;
pub mod copies;
pub mod footprint;
pub mod history;
pub mod holders;
pub mod journal;
pub mod moves;
pub mod op;
pub mod operate;
pub mod outcome;
pub mod outline;
pub mod protocol;
pub mod publish;
pub mod read;
pub mod row_codec;
pub mod subvolume;
pub mod types;
pub mod validate;
pub mod values;
pub mod writers;
