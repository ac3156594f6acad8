//! The language, time zone and settings in which a month's invoices are written.

use holdfast_client::wire::report::InvoiceDue;
use holdfast_proto::billing::month::Month;
use holdfast_proto::billing::policy::{Language, Policy};
use holdfast_proto::time::Timestamp;
use holdfast_storage::machine::state::State;

use crate::report::words::{day, moment};

const DAY_MS: u64 = 86_400_000;

/// Each phrase of an invoice in Simplified Chinese. A 账单 is a bill: the tax authority issues the 发票.
#[rustfmt::skip]
const CHINESE: &[(&str, &str)] = &[
    ("Invoice", "账单"), ("Draft invoice", "账单（未出账）"), ("Credit note", "贷项通知单"),
    ("Draft credit note", "贷项通知单（未出账）"), ("Statement", "对账单"),
    ("Period", "账期"), ("From", "销售方"), ("To", "购买方"), ("Bill to", "购买方"), ("Tenant", "租户"),
    ("Tax ID", "纳税人识别号"), ("Issued", "出账日期"), ("Due", "付款期限"), ("Status", "状态"), ("Paid", "已付清"),
    ("{} to {} ({})", "{} 至 {}（{}）"), (", ", "，"),
    ("Item", "计费对象"), ("Project", "项目"), ("Description", "说明"), ("Quantity", "数量"), ("Rate", "单价"), ("Amount", "金额"),
    ("h", "小时"), ("GPU-h", "卡时"), ("GB-month", "GB·月"), ("on-demand", "按需"), ("reserved", "预留"), ("spot", "竞价"),
    ("{} discount", "优惠 {}"), ("{} off {}", "优惠 {}（原价 {}）"), ("corrects {}", "冲减 {}"), ("{} included", "含{}"),
    ("CPU and memory time", "CPU 与内存时长"),
    ("GPU time", "GPU 时长"), ("Grace period", "宽限期"), ("Top-up to the minimum charge", "补足最低消费"),
    ("Workspace storage", "工作空间存储"), ("Image storage", "镜像存储"), ("Volume storage", "数据卷存储"),
    ("Reserved GPUs", "预留 GPU"), ("Cancellation fee", "取消费用"), ("Checkpoint and output storage", "检查点与输出存储"),
    ("Cross-zone transfer", "跨可用区传输"), ("Credit for reclaimed spot GPUs", "竞价 GPU 回收补偿"), ("SLA credit", "SLA 补偿"),
    ("Credit for work lost in a failover", "故障转移进度损失补偿"), ("Refund", "退款"), ("Refund for {}", "{} 账期退款"),
    ("Adjustment", "调账"), ("Rounding", "舍入差额"), ("Tax included in prices", "价内税额"), ("Tax", "税额"),
    ("Payment", "付款"), ("Payout", "退回款项"), ("Trial credit", "试用额度"),
    ("Refund of {}", "付款 {} 的退款"), ("Failed refund of {}", "付款 {} 退款失败，款项恢复"),
    ("Dispute of {}", "付款 {} 的争议扣款"), ("Closed dispute of {}", "付款 {} 争议结束，款项恢复"),
    ("Subtotal", "小计（不含税）"), ("Subtotal without tax", "小计（不含税）"), ("{} on {}", "{}，计税金额 {}"), ("Total", "合计"),
    ("Paid from the balance", "已付金额"), ("Amount due", "应付金额"),
    ("Account", "账户"), ("Opening balance", "期初余额"), ("This invoice", "本期账单"), ("This credit note", "本期贷项"),
    ("Closing balance", "期末余额"), ("Closing balance (owed)", "期末余额（欠款）"),
    ("Page {} of {}", "第 {} 页，共 {} 页"),
    ("Prices include tax.", "单价和金额均为含税价。"),
    ("This draft is as of {} and can still change.", "本账单统计至 {}，出账前仍可能变动。"),
    ("Other currencies have separate invoices for this month: {}.", "本月其他币种另有账单：{}。"),
];

/// The settings of one month's invoices: language, time zone, payment terms and the month's boundaries.
pub(in crate::report) struct InvoiceSettings {
    /// The policy in force when the month closed; the default for months that closed before these settings existed.
    pub(in crate::report) policy: Policy,
    pub(in crate::report) start_ms: u64,
    pub(in crate::report) end_ms: u64,
    /// Printed invoices omit empty lines and columns, and use customers' words. Months that closed before cluster
    /// version 25 keep the layout in which they were issued.
    pub(in crate::report) is_concise: bool,
}

impl InvoiceSettings {
    /// Returns the settings of `month`, whose boundaries come from the billing state (`books`).
    pub(in crate::report) fn of(state: &State, month: Month) -> Self {
        Self {
            policy: state.invoice_policy(month).cloned().unwrap_or_default(),
            start_ms: state.books.month_start(month).0,
            end_ms: state.books.month_end(month).0,
            is_concise: state.books.month() == Some(month) || state.books.closing_version(month).is_some(),
        }
    }

    pub(super) fn is_chinese(&self) -> bool {
        self.policy.language == Some(Language::Zh)
    }

    /// Translates a phrase.
    pub(super) fn translate<'a>(&self, english: &'a str) -> &'a str {
        let phrases = if self.is_chinese() { CHINESE } else { &[] };
        let found = phrases.iter().find(|(phrase, _)| *phrase == english);
        found.map_or(english, |(_, chinese)| chinese)
    }

    /// Translates a phrase, and puts a value in the place of each `{}`.
    pub(super) fn fill(&self, english: &str, values: &[&str]) -> String {
        let parts = self.translate(english).split("{}").zip(values.iter().chain(&[""]));
        parts.flat_map(|(text, value)| [text, value]).collect()
    }

    fn local(&self, ms: u64) -> u64 {
        self.policy.zone().local(Timestamp(ms)).0
    }

    /// Formats a timestamp's date in the billing time zone.
    pub(in crate::report) fn day(&self, ms: u64) -> String {
        day(self.local(ms))
    }

    /// Formats a timestamp in the billing time zone, such as `2027-01-15T16:00:00+08:00`.
    pub(super) fn moment(&self, ms: u64) -> String {
        let (local, minutes) = (moment(self.local(ms)), self.policy.zone().offset(Timestamp(ms)) / 60);
        let sign = if minutes < 0 { '-' } else { '+' };
        match minutes.abs() {
            0 => local,
            minutes => local.replace('Z', &format!("{sign}{:02}:{:02}", minutes / 60, minutes % 60)),
        }
    }

    /// Returns a closed invoice's due date and amount due. `debt_micros` is the tenant's debt for this and earlier
    /// invoices.
    pub(in crate::report) fn due(&self, gross_micros: i64, debt_micros: i64) -> Option<InvoiceDue> {
        let days = self.policy.due_days.filter(|_| gross_micros > 0)?;
        Some(InvoiceDue {
            date: day(self.local(self.end_ms) + u64::from(days) * DAY_MS),
            amount_micros: debt_micros.clamp(0, gross_micros),
        })
    }
}
