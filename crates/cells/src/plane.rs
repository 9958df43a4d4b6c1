//! The write plane of a member that may be one of several cells. It takes the steps and requests of cells, and passes
//! all others to the replica.

use tailwater_api::cells::{LeaderRequest, LeaderResponse, Order, Step, leader_request::Request, step::Change};
use tailwater_api::write::{RequestId, command::Command};
use tailwater_plane::settling::{KnownLog, Settled};
use tailwater_plane::{ConsensusStatus, Plane, Proposal, ProposeError, Reply, Response, reply};
use tailwater_state::machine::{CELLS_LEVEL, MOVES_LEVEL, ORDER_LEVEL, REPAIRS_LEVEL};
use tailwater_state::{Applied, ApplyError};

use crate::{Coordinator, ORDER_FEATURE};

impl Plane for Coordinator {
    fn propose<'a>(&'a self, proposal: Proposal<'a>) -> Reply<'a, Applied> {
        match *proposal.command {
            // The replica refuses a step that has an ID.
            Command::Cells(_) if proposal.id.is_none() => Box::pin(self.once_confirmed(self.take_step(proposal))),
            _ => self.member.propose(proposal),
        }
    }

    fn ask_leader(&self, request: tailwater_plane::Request) -> Reply<'_, Response> {
        match request {
            tailwater_plane::Request::Cells(request) => reply(self.answer(*request), |it| Response::Cells(it.into())),
            _ => self.member.ask_leader(request),
        }
    }

    fn handles_ids(&self) -> bool {
        self.member.handles_ids()
    }

    fn known_log(&self) -> Option<KnownLog> {
        self.member.known_log()
    }

    fn settle(&self, id: RequestId) -> Reply<'_, Settled> {
        self.member.settle(id)
    }

    fn alarm_instead_of(&self, command: &Command) -> Option<Command> {
        self.member.alarm_instead_of(command)
    }

    fn status(&self) -> ConsensusStatus {
        self.member.status()
    }
}

impl Coordinator {
    /// Prepares the cell for the step in `proposal`, and then has the replica apply it. Every step goes this way.
    pub(crate) async fn take_step(&self, proposal: Proposal<'_>) -> Result<Applied, ProposeError> {
        if let Command::Cells(step) = &*proposal.command {
            Box::pin(self.admit_step(step)).await?;
            Box::pin(self.approach_revision(step)).await?;
        }
        self.member.execute(proposal).await
    }

    /// Raises the format level as far as a step requires, before the step is proposed. A cell whose table was created
    /// by an earlier release stays at its level until a step requires a higher one, so that its members can still roll
    /// back to that release.
    async fn admit_step(&self, step: &Step) -> Result<(), ProposeError> {
        let table = match &step.change {
            Some(Change::Hear(home_state)) => home_state.table.as_ref(),
            Some(Change::Meet(contact)) => contact.table.as_ref(),
            Some(Change::Install(install)) => install.table.as_ref(),
            Some(Change::Attach(attach)) => attach.table.as_ref(),
            _ => None,
        };
        if matches!(step.change, Some(Change::Order(_))) || table.is_some_and(|table| table.order() != Order::RealTime)
        {
            return self.reach_level(ORDER_LEVEL, ORDER_FEATURE).await;
        }
        if matches!(step.change, Some(Change::Moving(_))) || table.is_some_and(|table| table.step > 0) {
            return self.reach_moves().await;
        }
        let is_released = match &step.change {
            Some(Change::Init(_) | Change::Join(_)) => self.current_table().is_some(),
            Some(Change::Hear(home_state)) => home_state.table.as_ref().is_none_or(|table| table.version == 0),
            Some(Change::Add(_) | Change::Locate(_) | Change::Close(_)) => true,
            _ => false,
        };
        if is_released { self.reach_level(CELLS_LEVEL, "cells").await } else { self.reach_repairs().await }
    }

    pub(crate) async fn reach_repairs(&self) -> Result<(), ProposeError> {
        self.reach_level(REPAIRS_LEVEL, "`cells replace`").await
    }

    pub(crate) async fn reach_moves(&self) -> Result<(), ProposeError> {
        self.reach_level(MOVES_LEVEL, "`cells move`").await
    }

    /// See [`tailwater_plane::Request::Cells`].
    async fn answer(&self, request: LeaderRequest) -> Result<LeaderResponse, ProposeError> {
        let mut response = LeaderResponse::default();
        match request.request.ok_or(ApplyError::OtherCell)? {
            Request::HomeState(request) => response.home_state = Some(self.home_state(request).await?),
            Request::Hear(hear) => response.position = self.hear_for_client(hear.leases).await?.0,
            Request::Bound(bound) => response.bound = Some(self.answer_bound(bound).await?),
            Request::Contact(contact) => response.contact = Some(self.answer_contact(contact).await?),
            Request::Inspect(request) => response.inspected = Some(Box::pin(self.inspect(request)).await?),
            Request::Repair(request) => response.repair = Some(Box::pin(self.repair(request)).await?),
            Request::Links(_) => response.links = Some(self.links()?),
            Request::Moving(request) => response.moving = Some(Box::pin(self.do_move_task(request)).await?),
        }
        Ok(response)
    }
}
