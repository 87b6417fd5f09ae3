//! Transactions: operations on several keys, applied together if conditions hold.

use axum::Json;
use axum::http::StatusCode;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::error::{ApiError, Failures};
use super::extract::Body;
use super::kv::expiry;
use super::state::Started;
use crate::kv::{Condition, OnlyIf, Operation, OperationResult, Version, View};

/// Bytes of a key or value.
#[derive(Clone, Debug, Deserialize, Serialize, ToSchema)]
#[serde(untagged)]
pub enum Data {
    /// UTF-8 text.
    Text(String),
    /// Any bytes.
    Binary {
        /// The bytes in Base64.
        base64: String,
    },
}

/// A transaction.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Transaction {
    /// The conditions.
    #[serde(default, rename = "if")]
    conditions: Vec<Comparison>,
    /// Applied if all conditions hold.
    #[serde(default, rename = "then")]
    operations: Vec<Step>,
    /// Applied if a condition does not hold.
    #[serde(default, rename = "else")]
    otherwise: Vec<Step>,
}

/// A condition: the key has this version.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Comparison {
    key: Data,
    /// The ETag of the value, without quotes; null: the key does not exist.
    #[schema(pattern = "^[0-9a-fA-F]{32}$", required)]
    // An omitted version must not mean that the key does not exist.
    #[serde(deserialize_with = "Option::deserialize")]
    version: Option<String>,
}

/// An operation.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Step {
    /// Reads a value.
    Get(OneKey),
    /// Sets a value.
    Set(Assignment),
    /// Deletes a key.
    Delete(OneKey),
}

/// A key.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct OneKey {
    key: Data,
}

/// A key and its new value.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Assignment {
    key: Data,
    value: Data,
    /// Time to live in milliseconds. Default: unlimited.
    #[schema(minimum = 1, maximum = 3_153_600_000_000i64)]
    ttl_ms: Option<i64>,
}

/// The result of a transaction.
#[derive(Debug, Serialize, ToSchema)]
pub struct Outcome {
    /// Whether all conditions held.
    succeeded: bool,
    /// One for each operation that was applied.
    results: Vec<StepResult>,
}

/// The result of an operation.
#[derive(Debug, Default, Serialize, ToSchema)]
pub struct StepResult {
    /// The value; absent if the key does not exist.
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<Data>,
    /// The version of the value.
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<String>,
    /// Whether the key existed before it was deleted.
    #[serde(skip_serializing_if = "Option::is_none")]
    deleted: Option<bool>,
    /// Why the operation changed nothing; the others were applied.
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

/// Apply several operations together
#[utoipa::path(
    post, operation_id = "execute_transaction", path = "/txn", tag = "keys",
    security(("token" = ["write"])),
    request_body = Transaction,
    responses((status = 200, description = "The transaction was applied.", body = Outcome), Failures)
)]
pub async fn execute(
    Started(served): Started,
    Body(transaction): Body<Transaction>,
) -> Result<Json<Outcome>, ApiError> {
    let conditions = transaction.conditions.into_iter().map(Comparison::parse);
    let conditions: Vec<_> = conditions.collect::<Result<_, _>>()?;
    let operations = operations_of(&transaction.operations)?;
    let otherwise = operations_of(&transaction.otherwise)?;

    let frontend = &served.frontend;
    let branch = frontend.execute_if(&conditions, &operations, &otherwise, frontend.deadline());
    let branch = branch.await?;

    let steps = if branch.is_taken {
        &transaction.operations
    } else {
        &transaction.otherwise
    };
    let mut results = branch.results.into_iter();
    Ok(Json(Outcome {
        succeeded: branch.is_taken,
        results: steps
            .iter()
            .map(|step| step.take_result(&mut results))
            .collect(),
    }))
}

fn operations_of(steps: &[Step]) -> Result<Vec<Operation>, ApiError> {
    let mut operations = Vec::new();
    for step in steps {
        step.add_to(&mut operations)?;
    }
    Ok(operations)
}

impl Comparison {
    fn parse(self) -> Result<Condition, ApiError> {
        let version = self.version.map(|version| version.parse::<Version>());
        let version = version.transpose();
        Ok(Condition {
            key: self.key.decode()?,
            version: version.map_err(|e| ApiError::new(StatusCode::BAD_REQUEST, e))?,
        })
    }
}

impl Step {
    /// Adds the operations of this step.
    fn add_to(&self, operations: &mut Vec<Operation>) -> Result<(), ApiError> {
        match self {
            Step::Get(OneKey { key }) => {
                let key = key.decode()?;
                let views = [View::Value, View::Version];
                operations.extend(views.map(|view| Operation::View {
                    key: key.clone(),
                    view,
                }));
            }
            Step::Set(Assignment { key, value, ttl_ms }) => operations.push(Operation::Set {
                key: key.decode()?,
                value: value.decode()?,
                expiry: expiry(*ttl_ms)?,
                only_if: OnlyIf::Always,
                return_old: false,
            }),
            Step::Delete(OneKey { key }) => operations.push(Operation::Delete(vec![key.decode()?])),
        }
        Ok(())
    }

    /// Takes the results of this step's operations.
    fn take_result(&self, results: &mut impl Iterator<Item = OperationResult>) -> StepResult {
        let mut result = StepResult::default();
        match results.next() {
            Some(OperationResult::Value(value)) => result.value = value.map(Data::encode),
            Some(OperationResult::Integer(deleted)) => result.deleted = Some(deleted > 0),
            Some(OperationResult::Failed(problem)) => result.error = Some(problem),
            _ => {}
        }

        // A read has a second operation, which returns the version.
        if let Step::Get(_) = self
            && let Some(OperationResult::Value(Some(version))) = results.next()
            && let Ok(version) = <[u8; 16]>::try_from(&version[..])
        {
            result.version = Some(Version::from(version).to_string());
        }
        result
    }
}

impl Data {
    fn decode(&self) -> Result<Bytes, ApiError> {
        match self {
            Data::Text(text) => Ok(Bytes::from(text.clone())),
            Data::Binary { base64 } => {
                let bytes = STANDARD.decode(base64).map_err(|e| {
                    ApiError::new(StatusCode::BAD_REQUEST, format!("invalid Base64: {e}"))
                })?;
                Ok(Bytes::from(bytes))
            }
        }
    }

    /// Returns the bytes as text if they are UTF-8, and in Base64 otherwise.
    fn encode(bytes: Bytes) -> Self {
        match std::str::from_utf8(&bytes) {
            Ok(text) => Data::Text(text.to_owned()),
            Err(_) => Data::Binary {
                base64: STANDARD.encode(bytes),
            },
        }
    }
}
