//! The header of an envelope, which has everything but the Raft message.

use raft::eraftpb::Message;
use raft_rocks::RaftMessage;

use super::checks::malformed;
use super::content::{
    Attachment, Chunk, ChunkRequest, ClusterId, Content, Forward, RefusedCommands, Report,
    SpaceFor, Turn,
};
use crate::error::{Error, Result};

#[derive(prost::Message)]
pub(super) struct Header {
    #[prost(message, required, tag = "1")]
    pub cluster: ClusterId,

    // The sender's `Report`.
    #[prost(uint64, tag = "2")]
    applied_index: u64,
    #[prost(uint32, tag = "3")]
    space_for: u32,
    #[prost(bool, tag = "4")]
    is_overloaded: bool,
    #[prost(bool, tag = "11")]
    is_backlog_full: bool,

    #[prost(oneof = "Kind", tags = "5, 6, 7, 8, 9, 10")]
    kind: Option<Kind>,
}

/// A [`Content`] without its Raft message.
#[derive(prost::Oneof)]
enum Kind {
    #[prost(message, tag = "5")]
    Raft(Attachment),
    #[prost(message, tag = "6")]
    ChunkRequest(ChunkRequest),
    #[prost(message, tag = "7")]
    Chunk(Chunk),
    #[prost(message, tag = "8")]
    Forward(Forward),
    #[prost(message, tag = "9")]
    Refusal(RefusedCommands),
    #[prost(message, tag = "10")]
    Turn(Turn),
}

impl Header {
    /// Returns the header of an envelope. It shares the bytes of commands and chunks with
    /// `content`.
    pub(super) fn new(cluster: ClusterId, report: Report, content: &Content) -> Self {
        let kind = match content {
            Content::Raft(_, attachment) => Kind::Raft(attachment.clone()),
            Content::ChunkRequest(request) => Kind::ChunkRequest(*request),
            Content::Chunk(chunk) => Kind::Chunk(chunk.clone()),
            Content::Forward(forward) => Kind::Forward(forward.clone()),
            Content::Refusal(refusal) => Kind::Refusal(refusal.clone()),
            Content::Turn(turn) => Kind::Turn(*turn),
        };

        Header {
            cluster,
            applied_index: report.applied_index,
            space_for: report.space as u32,
            is_overloaded: report.is_overloaded,
            is_backlog_full: report.is_backlog_full,
            kind: Some(kind),
        }
    }

    pub(super) fn report(&self) -> Result<Report> {
        let space = match self.space_for {
            0 => SpaceFor::Votes,
            1 => SpaceFor::Entries,
            2 => SpaceFor::Proposals,
            _ => return Err(malformed("its header is invalid")),
        };

        Ok(Report {
            is_overloaded: self.is_overloaded,
            is_backlog_full: self.is_backlog_full,
            space,
            applied_index: self.applied_index,
        })
    }

    /// Returns the content, given the bytes that follow the header.
    pub(super) fn into_content(self, rest: &[u8]) -> Result<Content> {
        let Some(kind) = self.kind else {
            let reason = "this version does not know its kind of message; upgrade this node";
            return Err(Error::invalid("envelope", reason));
        };

        match kind {
            Kind::Raft(attachment) => match Message::from_bytes(rest) {
                Ok(message) => Ok(Content::Raft(message, attachment)),
                Err(error) => Err(malformed(&error.to_string())),
            },
            _ if !rest.is_empty() => Err(malformed("bytes follow its message")),
            Kind::ChunkRequest(request) => Ok(Content::ChunkRequest(request)),
            Kind::Chunk(chunk) => Ok(Content::Chunk(chunk)),
            Kind::Forward(forward) => Ok(Content::Forward(forward)),
            Kind::Refusal(refusal) => Ok(Content::Refusal(refusal)),
            Kind::Turn(turn) => Ok(Content::Turn(turn)),
        }
    }
}
