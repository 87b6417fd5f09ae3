//! The machines that a node can run, and the encoding of their outputs.

use raft_rocks::node::{MachineResult, StateMachine};

/// A [`StateMachine`] or `RowMachine` that a node can run: it can move to the node's thread, and
/// its output implements [`Output`]. Every such machine implements this trait.
pub trait Machine: StateMachine<Output: Output + Send> + Send + 'static {}

impl<M: StateMachine<Output: Output + Send> + Send + 'static> Machine for M {}

/// The output of a state machine, which the leader can send to the node that has proposed the
/// command. Its size is not limited.
///
/// Each output is encoded and decoded, even on the leader, so a test with one node covers both.
/// During an upgrade, another version of the application may decode it.
pub trait Output: Sized {
    /// Encodes the output.
    fn into_bytes(self) -> Vec<u8>;

    /// Decodes the result of [`into_bytes`](Self::into_bytes).
    ///
    /// # Errors
    /// The bytes are no such output. The proposal then ends with an unknown outcome.
    fn from_bytes(bytes: Vec<u8>) -> MachineResult<Self>;
}

impl Output for Vec<u8> {
    fn into_bytes(self) -> Vec<u8> {
        self
    }

    fn from_bytes(bytes: Vec<u8>) -> MachineResult<Self> {
        Ok(bytes)
    }
}

impl Output for String {
    fn into_bytes(self) -> Vec<u8> {
        self.into()
    }

    fn from_bytes(bytes: Vec<u8>) -> MachineResult<Self> {
        Ok(String::from_utf8(bytes)?)
    }
}

impl Output for () {
    fn into_bytes(self) -> Vec<u8> {
        Vec::new()
    }

    fn from_bytes(_: Vec<u8>) -> MachineResult<Self> {
        Ok(())
    }
}

/// One byte, 0 or 1.
impl Output for bool {
    fn into_bytes(self) -> Vec<u8> {
        vec![self.into()]
    }

    fn from_bytes(bytes: Vec<u8>) -> MachineResult<Self> {
        match bytes.as_slice() {
            [0] => Ok(false),
            [1] => Ok(true),
            _ => Err("expected one byte, 0 or 1".into()),
        }
    }
}

/// Eight bytes, big-endian.
impl Output for u64 {
    fn into_bytes(self) -> Vec<u8> {
        self.to_be_bytes().into()
    }

    fn from_bytes(bytes: Vec<u8>) -> MachineResult<Self> {
        Ok(u64::from_be_bytes(bytes.as_slice().try_into()?))
    }
}

/// The value and then the byte 1, or the error and then the byte 0.
impl<T: Output, E: Output> Output for Result<T, E> {
    fn into_bytes(self) -> Vec<u8> {
        let tag = u8::from(self.is_ok());
        let mut bytes = self.map_or_else(E::into_bytes, T::into_bytes);
        bytes.push(tag);
        bytes
    }

    fn from_bytes(mut bytes: Vec<u8>) -> MachineResult<Self> {
        match bytes.pop() {
            Some(0) => E::from_bytes(bytes).map(Err),
            Some(1) => T::from_bytes(bytes).map(Ok),
            _ => Err("expected 0 or 1 as the last byte".into()),
        }
    }
}

/// The same bytes as `Result<T, ()>`.
impl<T: Output> Output for Option<T> {
    fn into_bytes(self) -> Vec<u8> {
        self.ok_or(()).into_bytes()
    }

    fn from_bytes(bytes: Vec<u8>) -> MachineResult<Self> {
        Result::<T, ()>::from_bytes(bytes).map(Result::ok)
    }
}
