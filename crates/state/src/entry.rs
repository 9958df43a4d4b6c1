//! Decodes the commands in a raft entry, and checks that every member can decode a command before it is proposed.

use bytes::Bytes;
use prost::encoding::{DecodeContext, WireType, decode_key, skip_field};
use prost::{DecodeError, Message};
use raft::eraftpb::{Entry, EntryType};
use tailwater_api::etcdserverpb as pb;
use tailwater_api::write::{self, Caller, CommandBatch, command::Command};

use crate::limits::nested_txns;
use crate::machine::MachineError;

/// The first byte of a normal entry's data. It is followed by an encoded `CommandBatch`.
pub const ENTRY_FORMAT: u8 = 1;

/// The protobuf field numbers on the path to a command's first key.
const COMMAND_PUT: u32 = 10;
const COMMAND_TXN: u32 = 12;
const PUT_KEY: u32 = 1;
const TXN_COMPARE: u32 = 1;
const COMPARE_KEY: u32 = 3;

/// Whether every member, including those that run earlier releases, can decode this command from the raft log.
///
/// Decoding can only fail because of nesting depth: the types guarantee valid text and lengths, and only txns vary in
/// depth. So only nested txns are test-decoded, and plain writes incur no cost.
pub fn is_readable(command: &Command) -> bool {
    match command {
        Command::Txn(txn) if nested_txns(txn).next().is_some() => {
            let command = write::Command { command: Some(command.clone()), ..Default::default() };
            let batch = CommandBatch { commands: vec![command] };
            CommandBatch::decode(batch.encode_to_vec().as_slice()).is_ok()
        }
        _ => true,
    }
}

/// Encodes a single command as the data of a raft entry.
pub fn one_command(command: &write::Command) -> Vec<u8> {
    [vec![ENTRY_FORMAT], CommandBatch { commands: vec![command.clone()] }.encode_to_vec()].concat()
}

/// Decodes the commands of an entry, in order. A raft configuration change holds one command in its context.
///
/// # Errors
/// Fails if a command can't be decoded. The error, [`MachineError::Unreadable`], identifies the entry.
pub fn commands(entry: &Entry) -> Result<Vec<write::Command>, MachineError> {
    let encoded = take_commands(&mut entry.clone())?;
    encoded.iter().map(|command| decode(command).map_err(|reason| unreadable(entry, &reason))).collect()
}

/// Returns an entry's readable commands, and the errors for the rest.
pub fn readable_commands(entry: &Entry) -> (Vec<write::Command>, Vec<MachineError>) {
    let mut readable = Vec::new();
    let mut errors = Vec::new();
    match take_commands(&mut entry.clone()) {
        Ok(commands) => {
            for command in &commands {
                match decode(command) {
                    Ok(command) => readable.push(command),
                    Err(reason) => errors.push(unreadable(entry, &reason)),
                };
            }
        }
        Err(error) => errors.push(error),
    }
    (readable, errors)
}

/// Returns the error for an entry whose commands this version can't decode or doesn't support.
pub fn unreadable(entry: &Entry, reason: &dyn std::fmt::Display) -> MachineError {
    MachineError::Unreadable { index: entry.index, term: entry.term, reason: reason.to_string() }
}

/// Moves the encoded commands out of an entry, without copying them.
///
/// # Errors
/// Fails if the entry as a whole can't be read.
pub fn take_commands(entry: &mut Entry) -> Result<Vec<Bytes>, MachineError> {
    Ok(match (entry.entry_type(), entry.data.first()) {
        // A new leader's first entry is empty.
        (EntryType::EntryNormal, None) => Vec::new(),
        (EntryType::EntryNormal, Some(&ENTRY_FORMAT)) => {
            let batch = Bytes::from(std::mem::take(&mut entry.data)).slice(1..);
            EncodedCommands::decode(batch).map_err(|reason| unreadable(entry, &reason))?.commands
        }
        (EntryType::EntryNormal, Some(format)) => {
            return Err(unreadable(entry, &format_args!("it has format {format}, not {ENTRY_FORMAT}")));
        }
        (EntryType::EntryConfChange, _) => vec![std::mem::take(&mut entry.context).into()],
        (EntryType::EntryConfChangeV2, _) => {
            return Err(unreadable(entry, &"it is an unsupported kind of membership change"));
        }
    })
}

/// Returns the key of an encoded put, or the key in an encoded txn's first comparison.
pub fn first_key(command: &[u8]) -> Option<&[u8]> {
    match field(command, COMMAND_TXN) {
        Some(txn) => field(field(txn, TXN_COMPARE)?, COMPARE_KEY),
        None => field(field(command, COMMAND_PUT)?, PUT_KEY),
    }
}

/// Returns the payload of the first length-delimited field with this number.
fn field(mut message: &[u8], number: u32) -> Option<&[u8]> {
    while !message.is_empty() {
        let (found, wire_type) = decode_key(&mut message).ok()?;
        if (found, wire_type) == (number, WireType::LengthDelimited) {
            let len = prost::decode_length_delimiter(&mut message).ok()?;
            return message.get(..len);
        }
        skip_field(wire_type, found, &mut message, DecodeContext::default()).ok()?;
    }
    None
}

/// Decodes a command, allowing the same txn nesting depth as an API server. Earlier releases wrote txns nested 50 and
/// 51 levels deep. An API server can decode those, but the enclosing command and batch push them over the decoder's
/// depth limit. It is safe to apply such a txn here: a member that runs an earlier release stops at the entry instead
/// of skipping it, so members can't diverge.
pub fn decode(command: &Bytes) -> Result<write::Command, DecodeError> {
    write::Command::decode(command.clone()).or_else(|error| {
        let EncodedTxn { proposal_id, proposer_id, caller, floor, request_id, txn } =
            EncodedTxn::decode(command.clone())?;
        let txn = pb::TxnRequest::decode(txn.ok_or(error)?)?;
        Ok(write::Command { proposal_id, proposer_id, caller, floor, request_id, command: Some(Command::Txn(txn)) })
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
    #[prost(int64, tag = "4")]
    floor: i64,
    #[prost(message, optional, tag = "5")]
    request_id: Option<write::RequestId>,
    #[prost(bytes = "bytes", optional, tag = "12")]
    txn: Option<Bytes>,
}

#[cfg(test)]
mod tests;
