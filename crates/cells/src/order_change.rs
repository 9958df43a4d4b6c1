//! The home's side of `tailwater cells order`.

use futures_util::future::join_all;
use tailwater_api::cells::{Hear, Order, RepairRequest, leader_request::Request, step::Change};
use tailwater_model::{CellTable, Slot};
use tailwater_state::machine::ORDER_LEVEL;

use crate::inspection::{Inspection, table_of};
use crate::plan::{Repaired, allows, planned};
use crate::{Coordinator, ORDER_FEATURE, refused};

impl Coordinator {
    /// Changes the order in the table of cells, and returns once all cells have it.
    pub(crate) async fn change_order(&self, request: &RepairRequest, table: CellTable, order: Order) -> Repaired {
        let inspection = self.inspection(table).await?;
        let table = &inspection.table;
        table.all().iter().try_for_each(|slot| inspection.require(slot, "start or replace it first").map(drop))?;
        if lacking(&inspection, order).is_none() {
            return Ok(planned([], false));
        }
        self.check_level(ORDER_LEVEL, ORDER_FEATURE)?;
        let plan = match order {
            Order::RealTime => planned(["Order the writes to different cells by real time.".into()], false),
            Order::PerNode => planned(
                [
                    "Order the writes to different cells only if they go through one node.".into(),
                    "Raise all cells to format level 11, which 0.6.0 and earlier releases can't open.".into(),
                ],
                false,
            ),
        };
        if !allows(request, &plan)? {
            return Ok(plan);
        }
        self.step(Change::Order(order.into())).await?;
        let others = table.all().without(Slot::HOME).iter();
        // The inspection that follows finds a cell that has failed here.
        join_all(others.map(|slot| self.ask_cell(&table[slot], Request::Hear(Hear::default())))).await;
        match lacking(&self.inspection(table.clone()).await?, order) {
            Some(name) => Err(refused(format!(
                "the home has the new order, but the cell {name} doesn't yet; check that all its members are up and \
                 run this release"
            ))),
            None => Ok(plan),
        }
    }
}

/// Returns the name of a cell that isn't known to have `order`.
fn lacking(inspection: &Inspection, order: Order) -> Option<&str> {
    let has_order =
        |slot| inspection.healthy(slot).and_then(table_of).is_some_and(|its| its.message().order() == order);
    inspection.table.all().iter().find(|slot| !has_order(*slot)).map(|slot| &*inspection.table[slot].name)
}
