//! The subject and text of each message, in English and Simplified Chinese.

use holdfast_client::segment;
use holdfast_proto::billing::display::{amount, price};
use holdfast_proto::billing::month::Month;
use holdfast_proto::billing::policy::Language;
use holdfast_proto::customer::mail::{Contact, Mail, MailTopic};
use holdfast_proto::failover::{Interruption, InterruptionCause};
use holdfast_proto::gate::GateFailure;
use holdfast_proto::id::{LeaseId, Name, TenantId};
use holdfast_proto::lease::EndReason;
use holdfast_proto::time::Timestamp;
use holdfast_proto::volume::{UnpaidNotice, UnpaidStage, VolumeKind};
use holdfast_storage::machine::State;

use crate::volume::{age, node_name};

/// Formats the text in a writer's language.
macro_rules! localized {
    ($writer:expr, $english:literal, $chinese:literal) => {
        match $writer.language {
            Language::En => std::fmt::format(format_args!($english)),
            Language::Zh => std::fmt::format(format_args!($chinese)),
        }
    };
}

// After the macro, which it uses.
mod account;

/// A subject, and paragraphs of which the empty ones are left out.
type Content = (String, Vec<String>);

pub(super) struct RenderedMail {
    pub(super) operator: String,
    pub(super) subject: String,
    pub(super) body: String,
    pub(super) date: Timestamp,
}

pub(super) struct Writer<'a> {
    state: &'a State,
    language: Language,
    /// Whether the recipient is an administrator of the tenant.
    can_top_up: bool,
}

impl<'a> Writer<'a> {
    pub(super) fn new(state: &'a State, language: Language) -> Self {
        Self {
            state,
            language,
            can_top_up: true,
        }
    }

    pub(super) fn render(mut self, tenant: &TenantId, mail: &Mail) -> RenderedMail {
        let at = mail.created;
        let is_recipient = |contact: &Contact| contact.email.as_ref() == Some(&mail.to);
        self.can_top_up = self.state.administrators_of(tenant).into_iter().any(is_recipient);
        let content = match &mail.topic {
            MailTopic::LowBalance {
                left_micros,
                micros_per_hour,
                currency,
            } => self.low_balance(tenant, at, *left_micros, *micros_per_hour, currency),
            MailTopic::Stopped { names, more } => self.stopped(tenant, at, names, *more),
            MailTopic::OverBudget { names, more } => self.over_budget(tenant, at, names, *more),
            MailTopic::Unpaid { volumes, more } => self.unpaid(tenant, volumes, *more),
            MailTopic::Invoice { month, currency } => self.invoice(tenant, *month, currency),
            MailTopic::Ended {
                lease,
                label,
                reason,
                exit_code,
            } => self.ended(at, *lease, label.as_ref(), *reason, *exit_code),
            MailTopic::Interrupted {
                workspace,
                interruption,
            } => self.interrupted(workspace, interruption),
            MailTopic::Approved => self.approved(tenant),
            MailTopic::Invited => self.invited(tenant),
            MailTopic::Welcome => self.welcome(tenant),
            MailTopic::Receipt {
                micros,
                currency,
                reference,
            } => self.receipt(tenant, at, &amount(*micros, currency), reference),
            MailTopic::Suspended { reservation } => self.suspended(tenant, at, *reservation),
            MailTopic::Repriced {
                service,
                from,
                micros_per_hour,
                currency,
            } => self.repriced(service, *from, &price(*micros_per_hour, currency)),
            MailTopic::Disputed {
                micros,
                currency,
                reference,
            } => self.disputed(tenant, &amount(*micros, currency), reference),
            MailTopic::Applied { person } => self.applied(person),
            MailTopic::Unfunded { reservation } => self.unfunded(tenant, at, *reservation),
        };
        self.add_signature(content, at)
    }

    pub(super) fn test(&self, node: &str, at: Timestamp) -> RenderedMail {
        let time = self.time(at);
        let paragraphs = vec![
            localized!(
                self,
                "Node {node} sent this test at {time}.",
                "这是节点 {node} 于 {time} 发送的测试邮件。"
            ),
            self.link(localized!(self, "Console:", "控制台："), ""),
        ];
        self.add_signature((localized!(self, "Test message", "测试邮件"), paragraphs), at)
    }

    fn low_balance(&self, tenant: &TenantId, at: Timestamp, micros: i64, per_hour: u64, currency: &str) -> Content {
        let (time, left, rate) = (self.time(at), amount(micros, currency), amount(per_hour, currency));
        let lasts_ms = (i128::from(micros.max(0)) * 3_600_000).checked_div(per_hour.into());
        // Omit forecasts beyond 49 days (`u32::MAX` ms), which are not useful.
        let forecast = lasts_ms.and_then(|ms| u32::try_from(ms).ok()).map(|ms| {
            let end = self.time(Timestamp(at.0 + u64::from(ms)));
            localized!(
                self,
                "At {rate} an hour, that lasts until about {end}.",
                "按每小时 {rate} 计算，预计可用至 {end}。"
            )
        });
        let held = Some(self.state.held_micros(tenant, self.state.applied.stamp)).filter(|held| *held > 0);
        let held = held.map(|held| amount(held, currency)).map(|held| {
            localized!(
                self,
                "Another {held} is held for its commitments and running workloads.",
                "另有 {held} 已为包期资源和运行中的任务预留。"
            )
        });
        let paragraphs = vec![
            localized!(
                self,
                "The account {tenant} had {left} left to spend at {time}.",
                "截至 {time}，账户 {tenant} 的可用金额为 {left}。"
            ),
            held.unwrap_or_default(),
            forecast.unwrap_or_default(),
            localized!(
                self,
                "When the funds run out, its workloads are stopped.",
                "余额用尽后，运行中的任务将被停止。"
            ),
            self.top_up(),
        ];
        (
            localized!(self, "Low balance: {left} left", "余额不足：剩余 {left}"),
            paragraphs,
        )
    }

    fn stopped(&self, tenant: &TenantId, at: Timestamp, names: &[String], more: u32) -> Content {
        let time = self.time(at);
        let paragraphs = vec![
            localized!(
                self,
                "The account {tenant} ran out of funds, so these workloads were stopped at {time}:",
                "账户 {tenant} 的余额已用尽，以下任务已于 {time} 停止："
            ),
            self.list(names.iter().cloned(), more),
            localized!(
                self,
                "Stopping a workspace keeps its files. After a top-up, you can start it again.",
                "停止工作空间不会删除其中的文件，充值后即可重新启动。"
            ),
            self.top_up(),
        ];
        (
            localized!(self, "Workloads stopped for lack of funds", "余额用尽，任务已停止"),
            paragraphs,
        )
    }

    fn over_budget(&self, tenant: &TenantId, at: Timestamp, names: &[String], more: u32) -> Content {
        let time = self.time(at);
        let paragraphs = vec![
            localized!(
                self,
                "A monthly budget in the account {tenant} is spent, so these workloads were stopped at {time}:",
                "账户 {tenant} 的一项月度预算已用尽，以下任务已于 {time} 停止："
            ),
            self.list(names.iter().cloned(), more),
            localized!(
                self,
                "Stopping a workspace keeps its files. You can start it again next month, or once the budget is raised.",
                "停止工作空间不会删除其中的文件，提高预算后或下个月即可重新启动。"
            ),
            self.link(localized!(self, "Console:", "控制台："), ""),
        ];
        (
            localized!(self, "Workloads stopped by a budget", "预算用尽，任务已停止"),
            paragraphs,
        )
    }

    /// All of a message's volumes are at the same stage.
    fn unpaid(&self, tenant: &TenantId, volumes: &[UnpaidNotice], more: u32) -> Content {
        let stage = volumes.first().map(|notice| notice.stage);
        let lines = volumes.iter().map(|notice| {
            let (name, time) = (&notice.volume.name, self.time(notice.deadline));
            match notice.volume.kind {
                VolumeKind::Workspace => localized!(self, "Workspace {name}: {time}", "工作空间 {name}：{time}"),
                VolumeKind::Image => localized!(self, "Saved image {name}: {time}", "镜像 {name}：{time}"),
                _ => localized!(self, "Volume {name}: {time}", "数据卷 {name}：{time}"),
            }
        });
        let subject = match stage {
            Some(UnpaidStage::Deleted) => localized!(self, "Your unpaid files were deleted", "您的文件已因欠费被删除"),
            Some(UnpaidStage::LastWarning) => localized!(
                self,
                "Last notice: your files will be deleted",
                "最后通知：您的文件即将被删除"
            ),
            _ => localized!(self, "Top up to keep your files", "请充值以保留您的文件"),
        };
        let opening = match stage {
            Some(UnpaidStage::Deleted) => localized!(
                self,
                "The account {tenant} was not topped up by the deadline, so these were deleted:",
                "账户 {tenant} 未在期限前充值，以下内容已被删除："
            ),
            _ => localized!(
                self,
                "The account {tenant} has no funds for its storage. Without a top-up, these will be permanently deleted:",
                "账户 {tenant} 的余额不足以支付存储费用。如不充值，以下内容将在所列时间被永久删除："
            ),
        };
        (subject, vec![opening, self.list(lines, more), self.top_up()])
    }

    fn invoice(&self, tenant: &TenantId, month: Month, currency: &str) -> Content {
        let page = format!(
            "invoices/{month}?tenant={}&currency={currency}",
            segment(tenant.as_str())
        );
        let paragraphs = vec![
            localized!(
                self,
                "The {currency} invoice of the account {tenant} for {month} is ready.",
                "账户 {tenant} 的 {month} 账单（{currency}）已出账。"
            ),
            self.link(localized!(self, "View or download it:", "查看或下载："), &page),
        ];
        (
            localized!(self, "Your invoice for {month}", "您的 {month} 账单"),
            paragraphs,
        )
    }

    fn ended(
        &self,
        at: Timestamp,
        lease: LeaseId,
        label: Option<&Name>,
        reason: EndReason,
        code: Option<i32>,
    ) -> Content {
        let name = label.map_or_else(|| lease.to_string(), |label| format!("{label} ({lease})"));
        let failure = self.state.lease_fields(lease).gate_failure.as_deref();
        let subject = match reason {
            EndReason::Completed => localized!(self, "Job {name} completed", "任务 {name} 已完成"),
            EndReason::Failed => localized!(self, "Job {name} failed", "任务 {name} 运行失败"),
            EndReason::Released => localized!(self, "Job {name} was released", "任务 {name} 已释放"),
            EndReason::Expired => localized!(self, "Job {name} reached its time limit", "任务 {name} 已到期"),
            EndReason::Preempted if self.state.is_guest(lease) => localized!(
                self,
                "Workspace {name} was stopped for a job that asked for your commitment",
                "工作空间 {name} 已停止，其 GPU 已让给指定使用包期的任务"
            ),
            EndReason::Preempted => localized!(self, "Job {name} was preempted", "任务 {name} 已被抢占"),
            EndReason::Capped => localized!(
                self,
                "Job {name} reached a spending limit",
                "任务 {name} 已达到费用上限"
            ),
            // A pruned lease no longer shows whether a deadline was the cause.
            EndReason::NotStarted if failure.is_some() || !self.state.leases.contains_key(&lease) => {
                localized!(self, "Job {name} did not start", "任务 {name} 未能启动")
            }
            EndReason::NotStarted => localized!(self, "Job {name} did not start in time", "任务 {name} 未能按时启动"),
        };
        let time = self.time(at);
        let paragraphs = vec![
            localized!(self, "{subject}. It ended at {time}.", "{subject}，结束时间为 {time}。"),
            failure.map(|failure| self.gate_failure(failure)).unwrap_or_default(),
            self.tasks(lease, at)
                .or(code.map(|code| localized!(self, "Exit code: {code}", "退出码：{code}")))
                .unwrap_or_default(),
            self.link(
                localized!(self, "Logs and cost:", "日志与费用："),
                &format!("leases/{lease}"),
            ),
        ];
        (subject, paragraphs)
    }

    fn interrupted(&self, name: &Name, interruption: &Interruption) -> Content {
        let (time, node) = (self.time(interruption.at), node_name(self.state, interruption.node));
        let cause = match (self.language, &interruption.cause) {
            (Language::En, _) => self.state.describe_interruption(interruption),
            (_, InterruptionCause::NodeLost) => format!("节点 {node} 失联"),
            (_, InterruptionCause::Reboot) => format!("节点 {node} 重启或终止了其进程"),
            (_, InterruptionCause::Evicted(reason)) => format!("必须迁出节点 {node}（{reason}）"),
            (_, InterruptionCause::Requested) => format!("收到了迁出节点 {node} 的请求"),
            _ => "其主进程运行失败".to_owned(),
        };
        let files = interruption
            .files_from
            .map(|from| (self.time(from), age(from, interruption.at)));
        let files = match (files, interruption.stopped) {
            (None, _) => localized!(self, "Its files were kept.", "其中的文件已保留。"),
            (Some((from, age)), true) => localized!(
                self,
                "Its saved files are from {from}, {age} earlier. If the node returns before you start it, later changes are saved too.",
                "已保存的文件为 {from} 的状态（中断前 {age}）。如果该节点在您启动工作空间之前恢复，此后的更改也会保存。"
            ),
            (Some((from, age)), false) => localized!(
                self,
                "Its files went back to {from}, {age} earlier. If the node returns with later changes, they become a recovered snapshot.",
                "文件已回退到 {from} 的状态（中断前 {age}）。如果该节点恢复且保留了此后的更改，这些更改将保存为恢复快照。"
            ),
        };
        let (subject, billing) = match interruption.stopped {
            true => (
                localized!(self, "Workspace {name} was stopped", "工作空间 {name} 已停止"),
                localized!(
                    self,
                    "It was stopped, as you chose, and only its storage is billed.",
                    "已按您的设置将其停止，目前仅收取存储费用。"
                ),
            ),
            false => (
                localized!(self, "Workspace {name} was restarted", "工作空间 {name} 已重启"),
                localized!(
                    self,
                    "It runs again and is billed. Start your programs again, or stop it.",
                    "工作空间已重新运行并继续计费。请重新启动您的程序，或停止该工作空间。"
                ),
            ),
        };
        let paragraphs = vec![
            localized!(
                self,
                "The processes of workspace {name} ended at {time}, because {cause}.",
                "工作空间 {name} 的进程已于 {time} 终止，原因：{cause}。"
            ),
            files,
            billing,
            self.link(localized!(self, "Console:", "控制台："), "workspaces"),
        ];
        (subject, paragraphs)
    }

    fn gate_failure(&self, failure: &GateFailure) -> String {
        match failure {
            GateFailure::Dependency { lease, .. } => {
                localized!(self, "Cause: {failure}.", "原因：依赖的任务 {lease} 未成功完成。")
            }
            GateFailure::NoCheckpoint(lease) => {
                localized!(self, "Cause: {failure}.", "原因：{lease} 没有留下可恢复的检查点。")
            }
            GateFailure::TariffChanged => {
                localized!(self, "Cause: {failure}.", "原因：币种或计税方式已变更，报价失效。")
            }
            _ => localized!(self, "Cause: {failure}.", "原因：{failure}。"),
        }
    }

    fn tasks(&self, lease: LeaseId, at: Timestamp) -> Option<String> {
        let array = self.state.array(lease).filter(|array| array.run() == lease);
        let result = self.state.lease_fields(lease).array_result.as_deref().cloned();
        let result = result.or_else(|| Some(self.state.array_progress(array?, at)))?;
        let (succeeded, failed, cancelled) = (result.succeeded, result.failed, result.cancelled);
        Some(localized!(
            self,
            "Tasks: {succeeded} succeeded, {failed} failed, {cancelled} cancelled",
            "子任务：{succeeded} 个成功，{failed} 个失败，{cancelled} 个已取消"
        ))
    }

    fn add_signature(&self, (subject, mut paragraphs): Content, date: Timestamp) -> RenderedMail {
        let settings = self.state.storefront();
        let name = settings
            .map(|settings| settings.name.trim())
            .filter(|name| !name.is_empty());
        let operator = name.unwrap_or("Holdfast").to_owned();
        let support = settings.and_then(|settings| settings.support.as_ref());
        let support = support.map(|address| localized!(self, "Support: {address}\n", "客服邮箱：{address}\n"));
        paragraphs.retain(|paragraph| !paragraph.is_empty());
        paragraphs.push(format!("-- \n{operator}\n{}", support.unwrap_or_default()));
        RenderedMail {
            subject: format!("[{operator}] {subject}"),
            body: paragraphs.join("\n\n"),
            operator,
            date,
        }
    }

    fn list(&self, items: impl Iterator<Item = String>, more: u32) -> String {
        let rest = (more > 0).then(|| localized!(self, "and {more} more", "另有 {more} 项"));
        Vec::from_iter(items.chain(rest).map(|item| format!("- {item}"))).join("\n")
    }

    fn top_up(&self) -> String {
        match self.can_top_up {
            true => self.link(localized!(self, "Top up:", "充值："), "top-up"),
            false => localized!(
                self,
                "Ask an administrator of the account to top up.",
                "请联系账户管理员充值。"
            ),
        }
    }

    /// Empty if the console has no public address.
    fn link(&self, title: String, page: &str) -> String {
        let origin = self.state.storefront().and_then(|settings| settings.url.as_deref());
        origin
            .map(|origin| format!("{title}\n{}/#/{page}", origin.trim_end_matches('/')))
            .unwrap_or_default()
    }

    /// Formats a timestamp in the tariff's time zone, such as `2027-01-15 16:00 (Asia/Shanghai)`.
    fn time(&self, at: Timestamp) -> String {
        let policy = self.state.current_policy();
        let local = policy.zone().local(at).to_string().replace('T', " ");
        format!("{local:.16} ({})", policy.time_zone.as_deref().unwrap_or("UTC"))
    }
}
