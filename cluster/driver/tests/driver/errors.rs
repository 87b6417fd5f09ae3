//! The kinds and texts of all errors, in a golden file: `UPDATE_EXPECT=1` rewrites it.

use std::any::Any;
use std::io;

use expect_test::expect_file;
use raft_rocks::internal::Reason;
use raft_rocks_driver::{
    Error, ErrorKind, GroupId, MembershipError, NodeId, NodeInfo, Packet, ReceiveError,
    RequestError, SendError, StartError,
};

fn kind(error: &dyn Any) -> Option<ErrorKind> {
    let kind = error.downcast_ref().map(Error::kind);
    kind.or(error.downcast_ref().map(StartError::kind))
        .or(error.downcast_ref().map(RequestError::kind))
        .or(error.downcast_ref().map(MembershipError::kind))
}

fn texts<E: std::error::Error + 'static>(errors: impl IntoIterator<Item = E>) -> String {
    let text = |error: E| {
        let variant = format!("{error:?}");
        let variant = variant.split([' ', '(']).next().unwrap_or_default();
        assert!(error.source().is_none(), "repeats its source: {error}");
        let kind = kind(&error).map(|kind| format!(" ({kind:?})"));
        format!("{variant}{}: {error}\n", kind.unwrap_or_default())
    };
    let name = std::any::type_name::<E>().rsplit("::").next().unwrap();
    format!(
        "# {name}\n{}",
        errors.into_iter().map(text).collect::<String>()
    )
}

#[test]
fn error_texts_match_the_golden_file() {
    let io = || io::Error::other("out of memory");
    let poisoned = || {
        raft_rocks::Error(Reason::Poisoned {
            cause: "sync failed".into(),
        })
    };
    let leader = NodeInfo::new(2, "two:7000");
    let found = [
        texts([
            Error::ShutDown,
            Error::Removed,
            Error::RuntimeEnded,
            Error::Panicked("the transport"),
            Error::StoreReplaced {
                by: NodeId(1_000_000_003),
            },
            Error::Store(poisoned()),
            Error::Raft(raft::Error::ProposalDropped),
            Error::StateMachine {
                operation: "apply commands".to_owned(),
                cause: io(),
            },
            Error::UnsupportedLevel {
                level: 5,
                supported: 4,
            },
            Error::MissingState {
                applied: 1,
                first: 50,
            },
            Error::AcknowledgedEntriesLost {
                acknowledged: 50,
                last: 1,
            },
            Error::StateDiverged { index: 50 },
            Error::Thread {
                name: "raft-apply",
                cause: io(),
            },
            Error::Random(io()),
            Error::OtherCluster {
                addresses: vec!["two:7000".to_owned()],
            },
            Error::Format {
                what: "applied index",
                found: "3 bytes".to_owned(),
            },
        ]),
        texts([
            StartError::Node(Error::Random(io())),
            StartError::InvalidOption {
                name: "tick",
                rule: "must be longer than 0",
            },
            StartError::GroupInUse(GroupId(7)),
            StartError::HasIdentity(NodeId(1)),
            StartError::NoIdentity,
            StartError::WrongId {
                stored: NodeId(1),
                requested: NodeId(2),
            },
            StartError::RestoredCopy(NodeId(1)),
            StartError::NotEmpty,
            StartError::LeftoverData,
            StartError::ForceInterrupted,
            StartError::NoState,
            StartError::Removed(NodeId(3)),
            StartError::Join(MembershipError::AddressInUse(NodeId(3)).into()),
            StartError::Join(RequestError::OutcomeUnknown),
            StartError::Join(RequestError::Rejected("not placed here".to_owned())),
            StartError::Join(MembershipError::RetiredId(NodeId(3)).into()),
        ]),
        texts([
            RequestError::NotLeader {
                leader: Some(Box::new(leader)),
            },
            RequestError::NotLeader { leader: None },
            RequestError::Dropped,
            RequestError::OutcomeUnknown,
            RequestError::Busy,
            RequestError::ChangeInProgress,
            RequestError::InvalidChange(MembershipError::RetiredId(NodeId(3))),
            RequestError::Rejected("no such key".to_owned()),
            RequestError::StaleSequence,
            RequestError::SessionExpired,
            RequestError::TooLarge { bytes: 9, max: 8 },
            RequestError::Removed,
            RequestError::Stopped {
                cause: Error::ShutDown.to_string().into(),
            },
        ]),
        texts([
            MembershipError::RetiredId(NodeId(3)),
            MembershipError::StoreMismatch(NodeId(3)),
            MembershipError::UnknownNode(NodeId(3)),
            MembershipError::InvalidId(NodeId(0)),
            MembershipError::UnexpectedNode(NodeId(3)),
            MembershipError::TooLarge,
            MembershipError::EarlierVersion,
            MembershipError::ConfigurationChanged,
            MembershipError::AddressInUse(NodeId(3)),
            MembershipError::Raft("removed all voters".to_owned()),
            MembershipError::NoLiveMajority {
                silent: vec![NodeId(3)],
            },
        ]),
        texts([SendError::Full, SendError::Unreachable]),
        texts([ReceiveError::UnknownGroup, ReceiveError::Stopped]),
        texts([Packet::decode(&[]).unwrap_err()]),
    ];
    expect_file!["errors.txt"].assert_eq(&found.join("\n"));
}
