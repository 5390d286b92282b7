//! `shoal audit`: lists changes, exec sessions, logins and denials.

use shoal_api_types::v1::AuditRecord;
use shoal_api_types::v1::operations::ListAuditRecords;

use super::logs::parse_time;
use crate::args::AuditArgs;
use crate::client::Client;
use crate::error::Outcome;
use crate::objects::without_json;
use crate::output::{self, Format};

pub(crate) async fn run(client: &Client, args: &AuditArgs) -> Outcome {
    let records = client.list_with_json(query(args)?).await?;
    output::print(&match args.format {
        Format::Json => output::json(&records),
        Format::Table => table(without_json(records)),
    });
    Ok(())
}

fn query(args: &AuditArgs) -> Outcome<ListAuditRecords> {
    let since = args.since.as_deref().map(|since| parse_time(since, crate::clock::now())).transpose()?;
    let seconds = since.as_deref().and_then(|since| since.split('.').next());

    Ok(ListAuditRecords {
        user: args.user.clone(),
        kind: args.kind.clone(),
        since: seconds.map(str::to_owned),
        limit: Some(args.limit.into()),
    })
}

fn table(records: Vec<AuditRecord>) -> String {
    let row = |AuditRecord { time, user, node, kind, object, description }| {
        let time = time.split_once('.').map_or_else(|| time.clone(), |(seconds, _)| format!("{seconds}Z"));
        vec![time, user, node, kind, object, description]
    };
    let rows: Vec<_> = records.into_iter().map(row).collect();
    output::untruncated_table(&["TIME", "USER", "NODE", "KIND", "OBJECT", "DESCRIPTION"], &rows)
}

#[cfg(test)]
mod tests {
    use shoal_api_types::v1::Operation as _;

    use super::*;

    #[test]
    fn filters_are_encoded_and_since_has_whole_seconds() {
        let (user, since) = (Some("a&b".into()), Some("17.5".into()));
        let args = AuditArgs { user, kind: None, since, limit: 5, format: Format::Table };
        assert_eq!(query(&args).unwrap().encode().target, "/shoal/v1/audit?user=a%26b&since=17&limit=5");
    }
}
