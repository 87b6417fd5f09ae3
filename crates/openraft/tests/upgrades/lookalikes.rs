//! Commands that serde can read as other ones.

use std::io::Cursor;

use openraft::storage::RaftLogStorageExt;
use raft_rocks_openraft::LogStorage;
use raft_rocks_testkit::scratch;
use serde::{Deserialize, Serialize};

use crate::logs::{Json, append, entries, group, read};

openraft::declare_raft_types!(Lookalikes: D = Vec<Lookalike>, R = ());

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
enum Lookalike {
    Deposit(Deposit),
    Withdraw(Withdraw),
    Text(String),
    Switch(Switch),
    Single(f32),
    Double(f64),
    Count(u64),
    Named(Named),
    Flag(bool),
    Sealed { nonce: Nonce },
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Deposit {
    amount: u64,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Withdraw {
    amount: u64,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum Switch {
    Off,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Named(bool);

/// Writes another number each time.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(from = "u64")]
struct Nonce;

impl From<u64> for Nonce {
    fn from(_: u64) -> Self {
        Nonce
    }
}

impl Serialize for Nonce {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_u64(fastrand::u64(..))
    }
}

/// Regression: a withdrawal was stored with a warning, and applied as a deposit.
#[tokio::test]
async fn value_that_would_return_as_another_type_or_number_is_refused() {
    let withdraw = Lookalike::Withdraw(Withdraw { amount: 5 });
    for (command, cause) in [
        (withdraw, "its Withdraw returns as Deposit"),
        (Lookalike::Switch(Switch::Off), "its Switch::Off returns as"),
        (Lookalike::Flag(true), "returns as Named"),
        (Lookalike::Double(0.1), "0.1 returns as 0.10000000149"),
        (Lookalike::Double(1e-60), "its number 1e-60 returns as"),
        (Lookalike::Count(16_777_217), "16777217 returns as 16777216"),
    ] {
        let dir = scratch().unwrap();
        let deposit = Lookalike::Deposit(Deposit { amount: 5 });
        let written = entries(0, [vec![deposit, command]]);

        let default = LogStorage::<Lookalikes>::new(group(dir.path()));
        let by_default = default.unwrap().blocking_append(written.clone()).await;
        let json = LogStorage::<Lookalikes>::with_codec(group(dir.path()), Json("json"));
        let by_json = json.unwrap().blocking_append(written).await;

        for appended in [by_default, by_json] {
            let error = appended.expect_err(cause).to_string();
            assert!(error.contains(cause), "{error}");
        }
        assert!(group(dir.path()).log_range().is_empty());
    }
}

#[tokio::test]
async fn number_of_another_width_and_nonce_are_stored() {
    let sealed = Lookalike::Sealed { nonce: Nonce };
    for (command, expected) in [
        (Lookalike::Double(-0.5), Lookalike::Single(-0.5)),
        (Lookalike::Count(7), Lookalike::Single(7.0)),
        (Lookalike::Count(1000), Lookalike::Single(1000.0)),
        (sealed.clone(), sealed),
    ] {
        let dir = scratch().unwrap();

        append::<Lookalikes>(dir.path(), entries(0, [vec![command]])).await;

        let read = read::<Lookalikes>(dir.path()).await;
        assert_eq!(read, entries(0, [vec![expected]]));
    }
}

openraft::declare_raft_types!(Unequals: D = Unequal, R = ());

/// The variants serialize with different numbers of values.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
enum Unequal {
    Charge(Charge),
    Wrapped(Wrapped),
    Nothing,
    Stop(Stop),
    Update(Update),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Charge {
    amount: u64,
    #[serde(default)]
    fee: u64,
}

/// A flattened struct has no name.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Wrapped {
    #[serde(flatten)]
    inner: Withdraw,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Stop;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Update {
    limit: Option<Option<u8>>,
    port: Port,
}

/// Reads as people write it in JSON, and therefore accepts no newtype.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(from = "String")]
struct Port(String);

impl From<String> for Port {
    fn from(text: String) -> Self {
        Port(text)
    }
}

#[tokio::test]
async fn value_that_would_gain_or_lose_a_type_or_a_some_is_refused() {
    let inner = Withdraw { amount: 5 };
    let update = Update {
        limit: Some(None),
        port: Port("80".to_owned()),
    };

    for (command, cause) in [
        (Unequal::Wrapped(Wrapped { inner }), "returns as Charge"),
        (Unequal::Stop(Stop), "its Stop returns as another type"),
        (Unequal::Update(update), "returns as None"),
    ] {
        let dir = scratch().unwrap();
        let mut log = LogStorage::<Unequals>::new(group(dir.path())).unwrap();

        let appended = log.blocking_append(entries(0, [command])).await;

        let error = appended.expect_err(cause).to_string();
        assert!(error.contains(cause), "{error}");
    }
}

openraft::declare_raft_types!(Amounts: D = Amount, R = ());

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Amount {
    #[serde(deserialize_with = "from_json_number")]
    lenient: u128,
    plain: (u128, i128),
}

fn from_json_number<'de, D: serde::Deserializer<'de>>(reader: D) -> Result<u128, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum Json {
        Number(u64),
    }

    let Json::Number(number) = Json::deserialize(reader)?;
    Ok(number.into())
}

#[tokio::test]
async fn small_number_of_128_bits_is_stored_for_a_reader_that_knows_only_64() {
    let dir = scratch().unwrap();
    let amount = Amount {
        lenient: 5,
        plain: (u128::MAX, -5),
    };

    append::<Amounts>(dir.path(), entries(0, [amount.clone()])).await;

    assert_eq!(read::<Amounts>(dir.path()).await, entries(0, [amount]));
}
