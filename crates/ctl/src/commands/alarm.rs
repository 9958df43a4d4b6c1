//! `alarm`.

use tailwater_client::api as pb;
use tailwater_client::api::alarm_request::AlarmAction;

use crate::command::{Call, Command};
use crate::failure::Failure;
use crate::output::Answer;
use crate::settings::Settings;

pub(crate) const COMMAND: Command = Command {
    name: "alarm",
    arguments: "<subcommand>",
    summary: "Alarm related commands",
    subcommands: &[
        Command {
            name: "disarm",
            summary: "Disarms all alarms",
            run: Some(|call| Box::pin(disarm(call))),
            ..Command::EMPTY
        },
        Command { name: "list", summary: "Lists all alarms", run: Some(|call| Box::pin(list(call))), ..Command::EMPTY },
    ],
    ..Command::EMPTY
};

fn request(action: AlarmAction, alarm: pb::AlarmMember) -> pb::AlarmRequest {
    pb::AlarmRequest { action: action.into(), member_id: alarm.member_id, alarm: alarm.alarm }
}

async fn disarm(mut call: Call) -> Result<(), Failure> {
    call.expect(0, "alarm disarm command accepts no arguments")?;
    let settings = Settings::read(&mut call)?;
    let client = settings.client().await?;
    let disarmed = settings.timed(async {
        let raised = client.alarm(request(AlarmAction::Get, pb::AlarmMember::default())).await?;
        let mut alarms = Vec::new();
        for alarm in raised.alarms {
            alarms.extend(client.alarm(request(AlarmAction::Deactivate, alarm)).await?.alarms);
        }
        Ok(alarms)
    });
    // The result combines several responses, so it has no header.
    settings.print(&Answer::Alarms(pb::AlarmResponse { header: None, alarms: disarmed.await? }))
}

async fn list(mut call: Call) -> Result<(), Failure> {
    call.expect(0, "alarm list command accepts no arguments")?;
    let settings = Settings::read(&mut call)?;
    let client = settings.client().await?;
    let answer = settings.timed(client.alarm(request(AlarmAction::Get, pb::AlarmMember::default()))).await?;
    settings.print(&Answer::Alarms(answer))
}
