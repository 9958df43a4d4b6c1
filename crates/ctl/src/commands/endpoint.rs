//! The `endpoint` command and the `--cluster` flag.

use std::time::Instant;

use tailwater_api::errors;
use tailwater_client::api as pb;
use tokio::task::JoinSet;

use crate::command::{Call, Command};
use crate::complain;
use crate::failure::{self, Failure};
use crate::flags::Flag;
use crate::output::{Answer, Format, Health};
use crate::settings::Settings;

pub(super) const CLUSTER: Flag = Flag::switch("cluster", "use all endpoints from the cluster member list");

pub(crate) const COMMAND: Command = Command {
    name: "endpoint",
    arguments: "<subcommand>",
    summary: "Endpoint related commands",
    shared_flags: &[CLUSTER],
    subcommands: &[
        Command {
            name: "health",
            summary: "Checks the healthiness of endpoints specified in `--endpoints` flag",
            run: Some(|call| Box::pin(health(call))),
            ..Command::EMPTY
        },
        Command {
            name: "status",
            summary: "Prints out the status of endpoints specified in `--endpoints` flag",
            description: "When --write-out is set to simple, this command prints out comma-separated status lists for each endpoint.
The items in the lists are endpoint, ID, version, db size, is leader, is learner, raft term, raft index, raft applied index, errors.
",
            run: Some(|call| Box::pin(status(call))),
            ..Command::EMPTY
        },
        Command {
            name: "hashkv",
            summary: "Prints the KV history hash for each endpoint in --endpoints",
            flags: &[Flag::int("rev", "0", "maximum revision to hash (default: latest revision)")],
            run: Some(|call| Box::pin(hash_kv(call))),
            ..Command::EMPTY
        },
    ],
    ..Command::EMPTY
};

/// Returns the endpoints to query one by one: the configured ones, or with `--cluster` the client URLs of all members.
pub(super) async fn endpoints(call: &Call, settings: &Settings) -> Result<Vec<String>, Failure> {
    if !call.flags.bool(CLUSTER.name) {
        return Ok(settings.endpoints.clone());
    }
    let client = settings.client().await.map_err(|failure| failure.with_code(failure::ERROR))?;
    let listed = settings.timed(client.member_list(pb::MemberListRequest { linearizable: true })).await;
    let listed = listed.map_err(|failure| {
        failure.map(|reason| format!("failed to fetch endpoints from etcd cluster member list: {reason}"))
    })?;
    Ok(listed.members.into_iter().flat_map(|member| member.client_ur_ls).collect())
}

async fn health(mut call: Call) -> Result<(), Failure> {
    let settings = Settings::read(&mut call)?;
    let mut checks = JoinSet::new();
    for endpoint in endpoints(&call, &settings).await? {
        let settings = settings.clone();
        checks.spawn(async move { check(&settings, endpoint).await });
    }
    let endpoints = checks.join_all().await;
    let unhealthy: Vec<_> = endpoints.iter().filter(|of| !of.error.is_empty()).collect();
    if settings.printer.format == Format::Simple {
        for of in &unhealthy {
            complain(&format!("{} is unhealthy: failed to commit proposal: {}", of.endpoint, of.error));
        }
    }
    let is_healthy = unhealthy.is_empty();
    settings.print(&Answer::Health(endpoints))?;
    if is_healthy { Ok(()) } else { Err(Failure::new(failure::ERROR, "unhealthy cluster")) }
}

/// Checks an endpoint's health with a linearizable read, then checks for alarms.
async fn check(settings: &Settings, endpoint: String) -> Health {
    let client = match settings.client_of(std::slice::from_ref(&endpoint)).await {
        Ok(client) => client,
        Err(failure) => {
            return Health { endpoint, is_healthy: false, took: String::new(), error: failure.text().to_owned() };
        }
    };
    let started = Instant::now();
    let read = pb::RangeRequest { key: "health".into(), ..Default::default() };
    let read = settings.timed(client.range(read)).await;
    let took = tailwater_text::duration::format(started.elapsed());
    // "Permission denied" also counts as healthy, because the server had to look up the user.
    let error = match read {
        Err(failure) if failure.text() != errors::PERMISSION_DENIED => failure.text().to_owned(),
        _ => {
            let request = pb::AlarmRequest { action: pb::alarm_request::AlarmAction::Get.into(), ..Default::default() };
            match settings.timed(client.alarm(request)).await {
                Ok(answer) if answer.alarms.is_empty() => String::new(),
                Ok(answer) => {
                    let names = answer.alarms.iter().map(|alarm| format!("{} ", alarm.alarm().as_str_name()));
                    format!("Active Alarm(s): {}", names.collect::<String>())
                }
                Err(_) => "Unable to fetch the alarm list".to_owned(),
            }
        }
    };
    Health { endpoint, is_healthy: error.is_empty(), took, error }
}

async fn status(mut call: Call) -> Result<(), Failure> {
    let settings = Settings::read(&mut call)?;
    let (mut answers, mut has_failed) = (Vec::new(), false);
    for endpoint in endpoints(&call, &settings).await? {
        let client = settings.client_of(std::slice::from_ref(&endpoint)).await?;
        match settings.timed(client.status(pb::StatusRequest {})).await {
            Ok(answer) => answers.push((endpoint, answer)),
            Err(failure) => {
                complain(&format!("Failed to get the status of endpoint {endpoint} ({})", failure.text()));
                has_failed = true;
            }
        }
    }
    settings.print(&Answer::Status(answers))?;
    if has_failed { Err(Failure::silent(failure::ERROR)) } else { Ok(()) }
}

async fn hash_kv(mut call: Call) -> Result<(), Failure> {
    let settings = Settings::read(&mut call)?;
    let (mut answers, mut failed) = (Vec::new(), None);
    for endpoint in endpoints(&call, &settings).await? {
        let client = settings.client_of(std::slice::from_ref(&endpoint)).await?;
        match settings.timed(client.hash_kv(pb::HashKvRequest { revision: call.flags.int("rev") })).await {
            Ok(answer) => answers.push((endpoint, answer)),
            Err(failure) => {
                complain(&format!("Failed to get the hash of endpoint {endpoint} ({})", failure.text()));
                failed = Some(failure);
            }
        }
    }
    settings.print(&Answer::Hashes(answers))?;
    failed.map_or(Ok(()), Err)
}
