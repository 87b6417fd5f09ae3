//! All error texts of the crate, in a golden file.

use std::time::Duration;

use expect_test::expect_file;
use raft_rocks_driver::{NodeId, RequestError};
use raft_rocks_driver_grpc::certs::CertsError;
use raft_rocks_driver_grpc::{AddError, ClientError, TlsError};

#[test]
fn error_types() {
    let address = || "a:1".to_owned();
    let problem = || "PROBLEM".to_owned();
    let timeout = Duration::from_secs(5);
    let unreachable = || ClientError::Unreachable {
        address: address(),
        problem: problem(),
    };
    let errors: [&dyn std::error::Error; 22] = [
        &ClientError::Address("nonsense".to_owned()),
        &unreachable(),
        &ClientError::Certificate {
            address: address(),
            problem: problem(),
        },
        &ClientError::NotANode {
            address: address(),
            problem: problem(),
        },
        &ClientError::Unavailable {
            address: address(),
            problem: problem(),
        },
        &ClientError::Refused {
            address: address(),
            problem: problem(),
        },
        &ClientError::OutcomeUnknown {
            address: address(),
            problem: problem(),
        },
        &ClientError::Timeout {
            address: address(),
            timeout,
        },
        &AddError::Request(RequestError::Busy),
        &AddError::Invite(unreachable()),
        &AddError::MemberAbsent(NodeId(2)),
        &AddError::OtherId {
            address: address(),
            found: NodeId(2),
            expected: NodeId(3),
        },
        &AddError::ProgressUnknown {
            id: NodeId(2),
            cause: RequestError::Busy,
        },
        &AddError::Behind {
            id: NodeId(2),
            timeout,
        },
        &AddError::NotJoined {
            address: address(),
            timeout,
        },
        &TlsError::File {
            path: "ca.pem".to_owned(),
            cause: std::io::ErrorKind::NotFound.into(),
        },
        &TlsError::Name(problem()),
        &TlsError::Mismatch(problem()),
        &TlsError::NotOfNode,
        &TlsError::OtherParty,
        &TlsError::Untrusted(problem()),
        &CertsError::Cluster("Blue".to_owned()),
    ];
    for error in errors {
        assert!(error.source().is_none(), "repeats its source: {error}");
    }
    let report: String = errors.iter().map(|error| format!("{error}\n")).collect();
    expect_file!["golden/error_types.txt"].assert_eq(&report);
}
