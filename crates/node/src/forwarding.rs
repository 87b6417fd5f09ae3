//! The way of a command from any member to the log, and of its outcome back. These modules do no
//! I/O.
//!
//! The *proposer* numbers its commands, and sends them to the leader of its term in a *forward*.
//! The leader appends each command with a *tag* in the entry's context: the random id of the
//! proposer's start, and the number. The proposer is a replica, so it finds the tag among the
//! entries that it applies, and takes the output from its own machine. No output travels, and the
//! crash of a leader leaves no doubt about a command.
//!
//! Nothing is sent twice. These failures end a command without an effect:
//! - The leader refuses it, and responds with the reason.
//! - The forward is lost or overtaken, or its refusal is lost. The proposer then applies a higher
//!   number of its own. If it has no further commands, it sends an empty one, a *fence*.
//! - The leader loses its term. The proposer then applies an entry of a later term.
//!
//! The outcome is unknown only if a snapshot replaces the entries that could have the command, or
//! if the proposer gets no entries until its timeout.
//!
//! - [`messages`] has the tags, and the reasons of refusals.
//! - [`proposer`] keeps the commands of this node until they have an outcome.
//! - [`decisions`] lets a leader decide on each number once.

pub(crate) mod decisions;
pub(crate) mod messages;
pub(crate) mod proposer;
