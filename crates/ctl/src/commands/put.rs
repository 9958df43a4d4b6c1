//! `put`.

use std::io::Read as _;

use tailwater_client::api as pb;

use crate::command::{Call, Command};
use crate::failure::Failure;
use crate::flags::Flag;
use crate::go;
use crate::output::Answer;
use crate::settings::Settings;

pub(crate) const COMMAND: Command = Command {
    name: "put",
    arguments: "[options] <key> <value> (<value> can also be given from stdin)",
    summary: "Puts the given key into the store",
    description: "
Puts the given key into the store.

When <value> begins with '-', <value> is interpreted as a flag.
Insert '--' for workaround:

$ put <key> -- <value>
$ put -- <key> <value>

If <value> isn't given as a command line argument and '--ignore-value' is not specified,
this command tries to read the value from standard input.

If <lease> isn't given as a command line argument and '--ignore-lease' is not specified,
this command tries to read the value from standard input.

For example,
$ cat file | put <key>
will store the content of the file to <key>.
",
    flags: &[
        Flag::text("lease", "0", "lease ID (in hexadecimal) to attach to the key"),
        Flag::switch("prev-kv", "return the previous key-value pair before modification"),
        Flag::switch("ignore-value", "updates the key using its current value"),
        Flag::switch("ignore-lease", "updates the key using its current lease"),
    ],
    run: Some(|call| Box::pin(run(call))),
    ..Command::EMPTY
};

async fn run(mut call: Call) -> Result<(), Failure> {
    let request = request(&call)?;
    let settings = Settings::read(&mut call)?;
    let client = settings.client().await?;
    let answer = settings.timed(client.put(request)).await?;
    settings.print(&Answer::Put(answer))
}

/// Builds the request from the arguments. If no value is given, reads it from standard input.
pub(crate) fn request(call: &Call) -> Result<pb::PutRequest, Failure> {
    let missing = || Failure::arguments("put command needs 1 argument and input from stdin or 2 arguments");
    let key = call.arguments.first().ok_or_else(missing)?;
    let ignore_value = call.flags.bool("ignore-value");
    if ignore_value && call.arguments.len() > 1 {
        return Err(Failure::arguments("put command needs only 1 argument when 'ignore-value' is set"));
    }
    let value = match call.arguments.get(1) {
        _ if ignore_value => Vec::new(),
        Some(value) => value.clone(),
        None => {
            let mut value = Vec::new();
            std::io::stdin().lock().read_to_end(&mut value)?;
            Some(value).filter(|value| !value.is_empty()).ok_or_else(missing)?
        }
    };
    let lease = go::parse_int(&call.flags.text("lease"), 16)
        .map_err(|reason| Failure::arguments(format!("bad lease ID ({reason}), expecting ID in Hex")))?;
    Ok(pb::PutRequest {
        key: key.clone().into(),
        value: value.into(),
        lease,
        prev_kv: call.flags.bool("prev-kv"),
        ignore_value,
        ignore_lease: call.flags.bool("ignore-lease"),
    })
}
