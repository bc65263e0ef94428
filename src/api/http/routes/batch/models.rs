//! The batch operations that run a data model: `touch`, `put_record`, `update_record` and `put_cell`.

use std::time::Duration;

use quorate_frontend::ClientIdentity;
use quorate_model::item_store::{Attempt, QuorumOptions};
use quorate_model::row::{CellWrite, RowStore, Timestamp};
use quorate_protocol::types::{Address, WriteId};
use quorate_protocol::wire::PutReply;

use super::{Operation, OperationResult, bad_input, parse_key_part};
use crate::error::ApiError;
use crate::routes::kv::{new_write_id, write_error};
use crate::routes::record::{RawObject, partial_update, replacement};
use crate::routes::row::{column_family, put_cell};
use crate::routes::touch::touch;
use crate::state::AppState;

impl Operation<'_> {
    /// Rejects the fields of a data model in any other operation, and the fields that a data model would ignore.
    pub(super) fn check_model_fields(&self) -> Result<(), ApiError> {
        let fields = self.fields();
        let is_touch = matches!(self, Self::Touch(_));
        let is_put = matches!(self, Self::PutRecord(_));
        let is_update = matches!(self, Self::UpdateRecord(_));
        let is_cell = matches!(self, Self::PutCell(_));
        let is_item = !(is_touch || is_put || is_update || is_cell);
        let has_condition = fields.if_absent.or(fields.if_present).is_some() || fields.if_revision.is_some();
        // The name of each field, whether it is present, and whether it applies.
        let rules = [
            ("attributes", fields.attributes.is_some(), is_put),
            ("set", fields.set.is_some(), is_update),
            ("remove", fields.remove.is_some(), is_update),
            ("family", fields.family.is_some(), is_cell),
            ("column", fields.column.is_some() || fields.column_base64.is_some(), is_cell),
            ("versions", fields.versions.is_some(), is_cell),
            ("time_micros", fields.time_micros.is_some(), is_cell),
            ("sort", fields.sort.is_some() || fields.sort_base64.is_some(), !is_cell),
            ("value", fields.value.is_some(), is_item || is_cell),
            ("quorum", fields.quorum.is_some(), !is_touch),
            ("context", fields.context.is_some(), is_item),
            ("sibling", fields.sibling.is_some(), is_item),
            ("r", fields.r.is_some(), is_item),
            ("a condition", has_condition, is_item),
        ];
        match rules.into_iter().find(|(_, is_present, applies)| *is_present && !applies) {
            Some((name, ..)) => Err(bad_input(format!("{name} does not apply to this operation; omit it"))),
            None => Ok(()),
        }
    }

    /// Executes the operation. `micros` is the [`WriteId::microsecond`] of an ID that this node generates.
    pub(super) async fn write_model(
        &self,
        state: &AppState,
        client: &ClientIdentity,
        address: Address,
        supplied: Option<(WriteId, Attempt)>,
        micros: u64,
        timeout: Duration,
    ) -> Result<OperationResult, ApiError> {
        if let Self::Touch(fields) = self {
            let touched =
                touch(state, client, &address, fields.ttl()?, fields.write_quorum()?, supplied, timeout).await?;
            return Ok(OperationResult::Touched(touched));
        }
        let new_id = || new_write_id(state.backend.now()).with_microsecond(micros);
        let mut write_id = supplied.map_or_else(new_id, |(write_id, _)| write_id);
        let attempt = supplied.map(|(_, attempt)| attempt);
        let written = self.write_record_or_cell(state, client, address, &mut write_id, attempt, timeout).await;
        written.map(OperationResult::Write).map_err(|error| write_error(state, error, write_id))
    }

    async fn write_record_or_cell(
        &self,
        state: &AppState,
        client: &ClientIdentity,
        address: Address,
        write_id: &mut WriteId,
        supplied: Option<Attempt>,
        timeout: Duration,
    ) -> Result<PutReply, ApiError> {
        address.table().require_ordinary("records or rows")?;
        let fields = self.fields();
        let quorum = QuorumOptions { r: 0, w: fields.write_quorum()?, strictness: fields.strictness()? };
        let ttl = fields.ttl()?;
        // A batch reads up to 100 records at once, so they count toward the client's memory quota.
        let items = state.store(client, timeout).with_shared_timeout().with_accounting(state.reply_charges());
        if matches!(self, Self::PutCell(_)) {
            let has_column = fields.column.is_some() || fields.column_base64.is_some();
            let name = fields.family.as_deref().filter(|_| has_column);
            let name = name.ok_or_else(|| bad_input("a put_cell needs a family and a column"))?;
            let cell = CellWrite {
                family: &column_family(state, address.table(), name, fields.versions, ttl)?,
                column: parse_key_part("column", fields.column.as_deref(), fields.column_base64.as_deref())?,
                time: fields.time_micros.map(Timestamp::from_micros),
                value: fields.value(false, state.backend.value_bytes_max())?,
            };
            let row = RowStore { items, row: address, quorum };
            if supplied.is_none() {
                // `RowStore::put` would replace the microsecond too, which separates the cells of a batch.
                match row.put_attempt(cell.clone(), *write_id, Attempt::First).await? {
                    Ok(reply) => return Ok(reply),
                    Err(newer) => *write_id = newer.next_write_id.with_microsecond(write_id.microsecond()),
                }
            }
            return put_cell(&row, cell, write_id, supplied.or(Some(Attempt::Repeat))).await;
        }
        let update = if matches!(self, Self::PutRecord(_)) {
            replacement(fields.attributes.as_ref().ok_or_else(|| bad_input("a put_record needs attributes"))?)?
        } else {
            let none = RawObject::new();
            partial_update(fields.set.as_ref().unwrap_or(&none), fields.remove.as_deref().unwrap_or_default())?
        };
        Ok(update.write(&items, (address, *write_id), supplied, quorum, ttl, timeout).await?)
    }
}
