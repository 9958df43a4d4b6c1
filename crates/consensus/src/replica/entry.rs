//! Decodes the commands in a raft entry, and checks that every member can decode a command before it is proposed.

use bytes::Bytes;
use prost::{DecodeError, Message};
use raft::eraftpb::{Entry, EntryType};
use tailwater_api::etcdserverpb as pb;
use tailwater_api::write::{self, Caller, CommandBatch, command::Command};

use super::core::ENTRY_FORMAT;
use crate::limits::nested_txns;
use crate::machine::MachineError;

/// Whether every member, including those of earlier releases, can decode this command from its log.
///
/// Decoding can only fail on nesting depth: the types guarantee valid text and lengths, and only txns have a variable
/// depth. So only nested txns get a trial decode, and plain writes cost nothing here.
pub(crate) fn is_readable(command: &write::Command) -> bool {
    match &command.command {
        Some(Command::Txn(txn)) if nested_txns(txn).next().is_some() => {
            let batch = CommandBatch { commands: vec![command.clone()] };
            CommandBatch::decode(batch.encode_to_vec().as_slice()).is_ok()
        }
        _ => true,
    }
}

/// The commands of an entry, in order. A change of raft's configuration holds one command in its context.
///
/// # Errors
/// Fails if a command can't be decoded. The error, [`MachineError::Unreadable`], identifies the entry.
pub(crate) fn commands(entry: &Entry) -> Result<Vec<write::Command>, MachineError> {
    each_command(entry)?.into_iter().map(|command| command.map_err(|reason| unreadable(entry, &reason))).collect()
}

/// Returns an entry's readable commands, and the errors for the rest.
pub(crate) fn readable_commands(entry: &Entry) -> (Vec<write::Command>, Vec<MachineError>) {
    let mut readable = Vec::new();
    let mut errors = Vec::new();
    match each_command(entry) {
        Ok(commands) => commands.into_iter().for_each(|command| match command {
            Ok(command) => readable.push(command),
            Err(reason) => errors.push(unreadable(entry, &reason)),
        }),
        Err(error) => errors.push(error),
    }
    (readable, errors)
}

/// The error for an entry whose commands this version can't read or doesn't know.
pub(crate) fn unreadable(entry: &Entry, reason: &dyn std::fmt::Display) -> MachineError {
    MachineError::Unreadable { index: entry.index, term: entry.term, reason: reason.to_string() }
}

type ReadCommand = Result<write::Command, DecodeError>;

fn each_command(entry: &Entry) -> Result<Vec<ReadCommand>, MachineError> {
    match entry.entry_type() {
        EntryType::EntryNormal => {
            // A new leader's first entry is empty.
            let Some((format, batch)) = entry.data.split_first() else { return Ok(Vec::new()) };
            if *format != ENTRY_FORMAT {
                return Err(unreadable(entry, &format_args!("it has format {format}, not {ENTRY_FORMAT}")));
            }
            // Keys and values are slices of one copy of the entry.
            let batch = Bytes::copy_from_slice(batch);
            if let Ok(batch) = CommandBatch::decode(batch.clone()) {
                return Ok(batch.commands.into_iter().map(Ok).collect());
            }
            let batch = EncodedCommands::decode(batch).map_err(|reason| unreadable(entry, &reason))?;
            Ok(batch.commands.into_iter().map(deep_command).collect())
        }
        EntryType::EntryConfChange => Ok(vec![write::Command::decode(entry.context.as_slice())]),
        EntryType::EntryConfChangeV2 => Err(unreadable(entry, &"it is an unsupported kind of membership change")),
    }
}

/// Decodes a command, allowing txns to nest as deeply as a gateway does. Earlier releases wrote txns of 50 and 51
/// levels. These pass a gateway's decoder but not the batch decoder, where the enclosing command and batch add to the
/// depth. Those releases stop at such an entry and never skip it, so applying the txn here can't make members diverge.
fn deep_command(command: Bytes) -> ReadCommand {
    write::Command::decode(command.clone()).or_else(|error| {
        let EncodedTxn { proposal_id, proposer_id, caller, txn } = EncodedTxn::decode(command)?;
        let txn = pb::TxnRequest::decode(txn.ok_or(error)?)?;
        Ok(write::Command { proposal_id, proposer_id, caller, command: Some(Command::Txn(txn)) })
    })
}

/// A `CommandBatch` whose commands are left encoded.
#[derive(Clone, PartialEq, Message)]
struct EncodedCommands {
    #[prost(bytes = "bytes", repeated, tag = "1")]
    commands: Vec<Bytes>,
}

/// A `Command` whose txn is left encoded.
#[derive(Clone, PartialEq, Message)]
struct EncodedTxn {
    #[prost(fixed64, tag = "1")]
    proposal_id: u64,
    #[prost(fixed64, tag = "2")]
    proposer_id: u64,
    #[prost(message, optional, tag = "3")]
    caller: Option<Caller>,
    #[prost(bytes = "bytes", optional, tag = "12")]
    txn: Option<Bytes>,
}

#[cfg(test)]
pub(crate) mod tests;
