//! The calls for the health, the history and the alarms of devices.
//!
//! Invariant: a result that lacks a partition or a node either names it, or ends with an error.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::stream::{self, BoxStream, StreamExt, TryStreamExt};
use http::Method;
use serde_json::json;

use super::RestClient;
use super::alarm_operations::{AcknowledgedAlarms, BulkAcknowledgement, Mute, NewMute, RuleReport};
use super::alarms::{Alarm, AlarmFilter, AlarmPage, AlarmRule, NewAlarm, RuleTrial};
use super::error::RestError;
use super::fields::list;
use super::health::{DeviceHealth, TroubleReport};
use super::history::{CsvPage, HistoryFields, HistoryPage, HistoryQuery, HistoryRow};
use super::past_time::PastTime;
use super::request::{Request, Response};

/// The hub ends the trial of a rule after this time.
const TRIAL_TIME_MAX: Duration = Duration::from_secs(20);

/// Parses a response into a page, and the token of the next page.
type ReadPage<T> = fn(&Response) -> Result<(T, Option<String>), RestError>;

impl RestClient {
    /// Reads the health of a device.
    pub async fn device_health(&self, device: &str) -> Result<DeviceHealth, RestError> {
        self.call(&Request::with_ids(Method::GET, &["hub", "devices", device, "health"])).await?.json()
    }

    /// Lists the active alarms, and the refused logins and abnormal disconnects since a time. Each list has at most `limit`
    /// entries, from 1 to 200.
    pub async fn trouble(&self, since: impl Into<PastTime>, limit: u32) -> Result<TroubleReport, RestError> {
        let request =
            Request::new(Method::GET, &["hub", "trouble"]).query("since", &since.into().to_string());
        self.call(&request.query("limit", &limit.to_string())).await?.json()
    }

    /// Reads all rows of a history. The stream ends after an error.
    pub fn history(&self, query: &HistoryQuery) -> BoxStream<'static, Result<HistoryRow, RestError>> {
        let rows = |page: HistoryPage| stream::iter(page.rows.into_iter().map(Ok::<HistoryRow, RestError>));
        self.history_pages(query).map_ok(rows).try_flatten().boxed()
    }

    /// Reads a history page by page. The pages also say whether retention has deleted a part of it.
    pub fn history_pages(&self, query: &HistoryQuery) -> BoxStream<'static, Result<HistoryPage, RestError>> {
        self.pages_by(query.request(), "continuation", |response| {
            Ok((HistoryPage::read(response)?, continuation(response)))
        })
    }

    /// Reads a history as CSV, page by page.
    pub fn history_csv(&self, query: &HistoryQuery) -> BoxStream<'static, Result<CsvPage, RestError>> {
        self.csv_pages(query, "csv")
    }

    /// Like [`RestClient::history_csv`], for a spreadsheet. The header starts with a byte order mark, and times have no zone.
    pub fn history_spreadsheet(
        &self,
        query: &HistoryQuery,
    ) -> BoxStream<'static, Result<CsvPage, RestError>> {
        self.csv_pages(query, "spreadsheet")
    }

    /// Lists the fields and series of the newest messages of a history.
    pub async fn history_fields(&self, query: &HistoryQuery) -> Result<HistoryFields, RestError> {
        self.call(&query.request().query("listFields", "true")).await?.json()
    }

    fn csv_pages(
        &self,
        query: &HistoryQuery,
        format: &str,
    ) -> BoxStream<'static, Result<CsvPage, RestError>> {
        self.pages_by(query.request().query("format", format), "continuation", |response| {
            Ok((CsvPage::read(response), continuation(response)))
        })
    }

    /// Lists alarms, from the newest. The stream ends after an error. If a partition didn't answer, the alarms of the other
    /// partitions are followed by an error of the kind `Unavailable`.
    pub fn alarms(&self, filter: &AlarmFilter) -> BoxStream<'static, Result<Alarm, RestError>> {
        let start = (self.alarm_pages(filter), Vec::<Alarm>::new().into_iter(), BTreeSet::<u32>::new());
        let alarms = stream::try_unfold(start, |(mut pages, mut alarms, mut missing)| async move {
            loop {
                if let Some(alarm) = alarms.next() {
                    return Ok::<_, RestError>(Some((alarm, (pages, alarms, missing))));
                }
                let Some(page) = pages.next().await.transpose()? else { break };
                missing.extend(page.missing_partitions().into_iter().map(|partition| partition.0));
                alarms = page.alarms().into_iter();
            }
            if missing.is_empty() {
                return Ok(None);
            }
            let numbers: Vec<String> = missing.iter().map(u32::to_string).collect();
            Err(RestError::NoResponse(format!(
                "the list is incomplete, because these partitions didn't answer: {}",
                numbers.join(", ")
            )))
        });
        alarms.boxed()
    }

    /// Lists alarms page by page.
    pub fn alarm_pages(&self, filter: &AlarmFilter) -> BoxStream<'static, Result<AlarmPage, RestError>> {
        self.pages_by(filter.request(), "after", |response| {
            let page: AlarmPage = response.json()?;
            let next = page.json()["next"].as_str().map(str::to_owned);
            Ok((page, next))
        })
    }

    /// Reads an alarm.
    pub async fn alarm(&self, id: &str) -> Result<Alarm, RestError> {
        self.call(&Request::with_ids(Method::GET, &["hub", "alarms", id])).await?.json()
    }

    /// Raises a manual alarm, or returns the device's active alarm of that name. You can repeat it after an unknown outcome.
    pub async fn raise_alarm(&self, alarm: &NewAlarm) -> Result<Alarm, RestError> {
        self.call(&Request::new(Method::POST, &["hub", "alarms"]).json(alarm.json())).await?.json()
    }

    /// Acknowledges an alarm, with a note of at most 1 KiB. A second call changes nothing.
    pub async fn acknowledge_alarm(&self, id: &str, note: Option<&str>) -> Result<Alarm, RestError> {
        self.change_alarm(id, "ack", note).await
    }

    /// Acknowledges all alarms that match. You can repeat it after an unknown outcome, or if a partition didn't answer.
    pub async fn acknowledge_alarms(
        &self,
        alarms: &BulkAcknowledgement,
    ) -> Result<AcknowledgedAlarms, RestError> {
        self.call(&Request::new(Method::POST, &["hub", "alarms", "ack"]).json(alarms.json())).await?.json()
    }

    /// Holds back the events of new alarms. It extends a mute with the same device and rule, so you can repeat it.
    /// The hub refuses a mute that would end before that mute, and a rule or a device that doesn't exist.
    pub async fn mute_alarms(&self, mute: &NewMute) -> Result<Mute, RestError> {
        self.call(&Request::new(Method::POST, &["hub", "alarm-mutes"]).json(mute.json())).await?.json()
    }

    /// Ends a mute early. Its alarms that are still active then get their events.
    pub async fn unmute_alarms(&self, mute_id: &str) -> Result<(), RestError> {
        self.call(&Request::with_ids(Method::DELETE, &["hub", "alarm-mutes", mute_id])).await.map(drop)
    }

    /// Lists the mutes that have not ended.
    pub async fn alarm_mutes(&self) -> Result<Vec<Mute>, RestError> {
        let response = self.call(&Request::new(Method::GET, &["hub", "alarm-mutes"])).await?;
        Ok(list(&response.json()?, "mutes"))
    }

    /// Reads the counts and the warnings of the saved rules.
    pub async fn alarm_rules(&self) -> Result<RuleReport, RestError> {
        self.call(&Request::new(Method::GET, &["hub", "alarm-rules"])).await?.json()
    }

    /// Clears an alarm, with a note of at most 1 KiB. Its rule can then raise a new alarm. A second call changes nothing.
    pub async fn clear_alarm(&self, id: &str, note: Option<&str>) -> Result<Alarm, RestError> {
        self.change_alarm(id, "clear", note).await
    }

    /// Runs a rule over the messages that all devices, or one device, have sent since a time. It stores nothing.
    pub async fn test_alarm_rule(
        &self,
        rule: &AlarmRule,
        since: impl Into<PastTime>,
        device: Option<&str>,
    ) -> Result<RuleTrial, RestError> {
        let body = json!({"rule": rule, "since": since.into().to_string(), "deviceId": device});
        let request = Request::new(Method::POST, &["hub", "alarm-rules", "test"]).reads();
        self.call(&request.json(&body).hub_waits(TRIAL_TIME_MAX)).await?.json()
    }

    async fn change_alarm(&self, id: &str, verb: &str, note: Option<&str>) -> Result<Alarm, RestError> {
        let request = Request::with_ids(Method::POST, &["hub", "alarms", id, verb]);
        self.call(&request.json(&json!({"note": note}))).await?.json()
    }

    /// The pages of a list that takes the token of its next page as a query parameter.
    fn pages_by<T: Send + 'static>(
        &self,
        first: Request,
        parameter: &'static str,
        read: ReadPage<T>,
    ) -> BoxStream<'static, Result<T, RestError>> {
        let pages = stream::try_unfold((self.clone(), Some(first)), move |(client, next)| async move {
            let Some(request) = next else { return Ok::<_, RestError>(None) };
            let response = client.call(&request).await?;
            let (page, token) = read(&response)?;
            let next = token.map(|token| request.replace_query(parameter, &token));
            Ok(Some((page, (client, next))))
        });
        pages.boxed()
    }
}

fn continuation(response: &Response) -> Option<String> {
    response.header("x-ms-continuation").filter(|token| !token.is_empty()).map(str::to_owned)
}
