//! `PutItem`, `UpdateItem` and `DeleteItem`. Each becomes an [`ItemWrite`], and takes the [write path](super::write).

use std::sync::Arc;

use quorate_protocol::access::AccessLevel;
use serde::{Deserialize, Serialize};

use super::collection::ItemCollectionMetrics;
use super::draft::{Action, ItemWrite, Written};
use super::options::{ReturnParameters, ReturnValues};
use super::write::deadlines;
use crate::capacity::ConsumedCapacity;
use crate::expression::{AttributeUpdate, ConditionalOperator, Expected, Names, Parameters, Update, Values};
use crate::operations::Request;
use crate::tables::TableName;
use crate::value::{Image, ItemParameter, UniqueMap, Value};
use crate::{Error, Session, Store};

/// Defines a request with the parameters that all three have, followed by its own. Serde cannot both flatten a struct
/// and refuse unknown fields. The last argument is a function that builds the [`Action`] from the request's item or key
/// and its parsed update.
macro_rules! write_request {
    ($name:ident { $field:ident: $type:ty } $({ $($expression:ident: $expression_type:ty,)* })?, $action:expr) => {
        #[derive(Deserialize)]
        #[serde(rename_all = "PascalCase", deny_unknown_fields)]
        pub(crate) struct $name {
            table_name: TableName,
            $field: $type,
            $($($expression: $expression_type,)*)?
            condition_expression: Option<String>,
            conditional_operator: Option<ConditionalOperator>,
            expected: Option<UniqueMap<String, Expected>>,
            expression_attribute_names: Option<Names>,
            expression_attribute_values: Option<Values>,
            return_consumed_capacity: Option<String>,
            return_item_collection_metrics: Option<String>,
            return_values: Option<String>,
            return_values_on_condition_check_failure: Option<String>,
        }

        impl Request for $name {
            type Response = WriteResponse;

            const LEVEL: AccessLevel = AccessLevel::Write;

            fn decode(body: &[u8]) -> Result<Self, Error> {
                crate::value::decode_write_request(body)
            }

            fn tables(&self) -> impl Iterator<Item = &TableName> {
                std::iter::once(&self.table_name)
            }

            fn run<S: Store>(
                self,
                session: &Session<'_, S>,
            ) -> impl Future<Output = Result<WriteResponse, Error>> + Send {
                let returned = ReturnParameters {
                    consumed_capacity: self.return_consumed_capacity,
                    item_collection_metrics: self.return_item_collection_metrics,
                    values: self.return_values,
                    values_on_condition_check_failure: self.return_values_on_condition_check_failure,
                };
                let parameters = Parameters {
                    names: self.expression_attribute_names,
                    values: self.expression_attribute_values,
                    condition_expression: self.condition_expression,
                    conditional_operator: self.conditional_operator,
                    expected: self.expected,
                    $($($expression: self.$expression,)*)?
                    ..Parameters::default()
                };
                let write = validate(returned, parameters, |update| $action(self.$field, update));
                run(session, self.table_name, write)
            }
        }
    };
}

write_request!(PutItem { item: ItemParameter }, put);
write_request!(DeleteItem { key: UniqueMap<String, Value> }, delete);
write_request!(
    UpdateItem { key: UniqueMap<String, Value> }
    { update_expression: Option<String>, attribute_updates: Option<UniqueMap<String, AttributeUpdate>>, },
    update
);

fn put(item: ItemParameter, _: Option<Update>) -> Action {
    Action::Put(item.0.into())
}

fn delete(key: UniqueMap<String, Value>, _: Option<Update>) -> Action {
    Action::Delete { key: key.0 }
}

fn update(key: UniqueMap<String, Value>, update: Option<Update>) -> Action {
    Action::Update { key: key.0, update: update.unwrap_or_default() }
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct WriteResponse {
    #[serde(skip_serializing_if = "Option::is_none")]
    attributes: Option<Image>,
    #[serde(skip_serializing_if = "Option::is_none")]
    consumed_capacity: Option<ConsumedCapacity>,
    #[serde(skip_serializing_if = "Option::is_none")]
    item_collection_metrics: Option<ItemCollectionMetrics>,
}

/// Makes the checks that need no table.
fn validate(
    returned: ReturnParameters,
    parameters: Parameters,
    action: impl FnOnce(Option<Update>) -> Action,
) -> Result<Arc<ItemWrite>, Error> {
    let options = returned.parse()?;
    // AWS adds this prefix for writes, but not for reads.
    let expressions =
        parameters.parse().map_err(|error| Error::validation(format!("1 validation error detected: {error}")))?;
    let action = action(expressions.update);
    if !matches!(action, Action::Update { .. }) && !matches!(options.values, ReturnValues::None | ReturnValues::AllOld)
    {
        return Err(Error::validation("ReturnValues can only be ALL_OLD or NONE"));
    }
    Ok(Arc::new(ItemWrite { action, condition: expressions.condition, options }))
}

async fn run<S: Store>(
    session: &Session<'_, S>,
    name: TableName,
    write: Result<Arc<ItemWrite>, Error>,
) -> Result<WriteResponse, Error> {
    let write = write?;
    let deadlines = deadlines(session.store.instant());
    let table = session.table(&name).await?;
    let address = write.action.address(table.definition())?;
    let Written { attributes, capacity, index_capacity, .. } =
        table.write_item(&address, &write, None, Some(session.requester), deadlines).await?;
    let consumed_capacity =
        capacity.report(&name, write.options.capacity).map(|capacity| capacity.with_indexes(&index_capacity));
    let mut collections = Vec::new();
    write.report_collection(table.definition(), &mut collections);
    Ok(WriteResponse { attributes, consumed_capacity, item_collection_metrics: collections.pop() })
}
