//! `member`.

use tailwater_client::api as pb;

use super::get;
use crate::command::{Call, Command};
use crate::failure::Failure;
use crate::flags::Flag;
use crate::go;
use crate::output::{Answer, Format};
use crate::settings::{self, Settings};

pub(crate) const COMMAND: Command = Command {
    name: "member",
    arguments: "<subcommand>",
    summary: "Membership related commands",
    subcommands: &[
        Command {
            name: "add",
            arguments: "<memberName> [options]",
            summary: "Adds a member into the cluster",
            flags: &[
                Flag::text("peer-urls", "", "comma separated peer URLs for the new member."),
                Flag::switch("learner", "indicates if the new member is raft learner"),
            ],
            run: Some(|call| Box::pin(add(call))),
            ..Command::EMPTY
        },
        Command {
            name: "remove",
            arguments: "<memberID>",
            summary: "Removes a member from the cluster",
            run: Some(|call| Box::pin(remove(call))),
            ..Command::EMPTY
        },
        Command {
            name: "update",
            arguments: "<memberID> [options]",
            summary: "Updates a member in the cluster",
            flags: &[Flag::text("peer-urls", "", "comma separated peer URLs for the updated member.")],
            run: Some(|call| Box::pin(update(call))),
            ..Command::EMPTY
        },
        Command {
            name: "list",
            summary: "Lists all members in the cluster",
            description: "When --write-out is set to simple, this command prints out comma-separated member lists for each endpoint.
The items in the lists are ID, Status, Name, Peer Addrs, Client Addrs, Is Learner.
",
            flags: &[Flag::text("consistency", "l", "Linearizable(l) or Serializable(s)")],
            run: Some(|call| Box::pin(list(call))),
            ..Command::EMPTY
        },
        Command {
            name: "promote",
            arguments: "<memberID>",
            summary: "Promotes a non-voting member in the cluster",
            description: "Promotes a non-voting learner member to a voting one in the cluster.
",
            run: Some(|call| Box::pin(promote(call))),
            ..Command::EMPTY
        },
    ],
    ..Command::EMPTY
};

fn id(call: &Call) -> Result<u64, Failure> {
    call.expect(1, "member ID is not provided")?;
    go::parse_uint(&call.text(0)?, 16)
        .map_err(|reason| Failure::arguments(format!("bad member ID arg ({reason}), expecting ID in Hex")))
}

fn urls(call: &Call) -> Result<Vec<String>, Failure> {
    match call.flags.text("peer-urls").as_str() {
        "" => Err(Failure::arguments("member peer urls not provided")),
        urls => Ok(urls.split(',').map(str::to_owned).collect()),
    }
}

/// Formats a line such as `Member … removed from cluster …`.
fn sentence(id: u64, done: &str, header: Option<&pb::ResponseHeader>) -> String {
    format!("Member {id:16x} {done} cluster {:16x}\n", header.map_or(0, |header| header.cluster_id))
}

async fn add(mut call: Call) -> Result<(), Failure> {
    if call.arguments.is_empty() {
        return Err(Failure::arguments("member name not provided"));
    }
    if call.arguments.len() > 1 {
        let arguments = call.arguments.iter().map(|argument| String::from_utf8_lossy(argument));
        let urls = arguments.filter(|argument| argument.to_lowercase().starts_with("http"));
        let hints: String = urls.map(|url| format!(", did you mean --peer-urls={url}")).collect();
        return Err(Failure::arguments(format!("too many arguments{hints}")));
    }
    let name = call.text(0)?;
    let peer_ur_ls = urls(&call)?;
    let settings = Settings::read(&mut call)?;
    let client = settings.client().await?;
    let request = pb::MemberAddRequest { peer_ur_ls, is_learner: call.flags.bool("learner") };
    let answer = settings.timed(client.member_add(request)).await?;
    let added = answer.member.clone().unwrap_or_default();
    let done = if added.is_learner { "added as learner to" } else { "added to" };
    let text = sentence(added.id, done, answer.header.as_ref());
    settings.print(&Answer::fact(text, "MemberAddResponse", &answer))?;
    if settings.printer.format != Format::Simple {
        return Ok(());
    }
    // Print the environment variables needed to start the new member.
    let founders = answer.members.iter().flat_map(|member| {
        let name = if member.id == added.id { &name } else { &member.name };
        member.peer_ur_ls.iter().map(move |url| format!("{name}={url}"))
    });
    let variables = [
        ("NAME", name.clone()),
        ("INITIAL_CLUSTER", founders.collect::<Vec<_>>().join(",")),
        ("INITIAL_ADVERTISE_PEER_URLS", call.flags.text("peer-urls")),
        ("INITIAL_CLUSTER_STATE", "existing".to_owned()),
    ];
    let lines = variables.iter().map(|(name, value)| format!("ETCD_{name}={}\n", go::quote(value)));
    settings::write(format!("\n{}", lines.collect::<String>()))
}

async fn remove(mut call: Call) -> Result<(), Failure> {
    let id = id(&call)?;
    let settings = Settings::read(&mut call)?;
    let client = settings.client().await?;
    let answer = settings.timed(client.member_remove(pb::MemberRemoveRequest { id })).await?;
    let text = sentence(id, "removed from", answer.header.as_ref());
    settings.print(&Answer::fact(text, "MemberRemoveResponse", &answer))
}

async fn update(mut call: Call) -> Result<(), Failure> {
    let request = pb::MemberUpdateRequest { id: id(&call)?, peer_ur_ls: urls(&call)? };
    let id = request.id;
    let settings = Settings::read(&mut call)?;
    let client = settings.client().await?;
    let answer = settings.timed(client.member_update(request)).await?;
    let text = sentence(id, "updated in", answer.header.as_ref());
    settings.print(&Answer::fact(text, "MemberUpdateResponse", &answer))
}

async fn list(mut call: Call) -> Result<(), Failure> {
    let linearizable = !get::is_serializable(&call.flags.text("consistency"))?;
    let settings = Settings::read(&mut call)?;
    let client = settings.client_for_members().await?;
    let answer = settings.timed(client.member_list(pb::MemberListRequest { linearizable })).await?;
    settings.print(&Answer::Members(answer))
}

async fn promote(mut call: Call) -> Result<(), Failure> {
    let id = id(&call)?;
    let settings = Settings::read(&mut call)?;
    let client = settings.client().await?;
    let answer = settings.timed(client.member_promote(pb::MemberPromoteRequest { id })).await?;
    let text = sentence(id, "promoted in", answer.header.as_ref());
    settings.print(&Answer::fact(text, "MemberPromoteResponse", &answer))
}
