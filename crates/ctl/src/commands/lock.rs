//! `lock`.

use tailwater_client::lock::LockRequest;

use super::hold;
use super::watch::execute;
use crate::command::{Call, Command};
use crate::failure::{self, Failure};
use crate::flags::Flag;
use crate::output::Answer;
use crate::settings::Settings;

pub(crate) const COMMAND: Command = Command {
    name: "lock",
    arguments: "<lockname> [exec-command arg1 arg2 ...]",
    summary: "Acquires a named lock",
    flags: &[Flag::int("ttl", "10", "timeout for session")],
    run: Some(|call| Box::pin(run(call))),
    ..Command::EMPTY
};

async fn run(mut call: Call) -> Result<(), Failure> {
    if call.arguments.is_empty() {
        return Err(Failure::arguments("lock takes a lock name argument and an optional command to execute"));
    }
    let command = call.arguments.split_off(1);
    let name = call.arguments.remove(0);
    let settings = Settings::read(&mut call)?;
    let client = settings.client().await?;
    let session = client.session(call.flags.int("ttl")).await?;
    let locked = hold::wait(&session, client.lock(LockRequest { name, lease: session.lease() })).await?;
    if command.is_empty() {
        let held = client.range(hold::read(&locked.key)).await?;
        if held.kvs.is_empty() {
            return Err(Failure::new(failure::ERROR, "lock lost on init"));
        }
        settings.print(&Answer::Get(held))?;
        return hold::keep(session, "session expired").await;
    }
    let variables = [
        ("ETCD_LOCK_KEY", String::from_utf8_lossy(&locked.key).into_owned()),
        ("ETCD_LOCK_REV", locked.header.map_or(0, |header| header.revision).to_string()),
    ];
    let outcome = execute::run(&command, &variables).await;
    // Revoking the lease releases the lock.
    let ended = session.revoke().await;
    outcome.map_err(|(code, reason)| Failure::new(code, reason))?;
    Ok(ended?)
}
