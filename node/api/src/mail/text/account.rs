//! Messages about an account's people, payments and prices, to the tenant and to the operator.

use holdfast_client::segment;
use holdfast_proto::billing::display::amount;
use holdfast_proto::billing::policy::Language;
use holdfast_proto::id::{Name, ReservationId, TenantId};
use holdfast_proto::time::Timestamp;

use super::{Content, Writer};

impl Writer<'_> {
    pub(super) fn approved(&self, tenant: &TenantId) -> Content {
        let opening = localized!(
            self,
            "Your sign-up was approved. You can now sign in to the account {tenant}.",
            "您的注册申请已通过，现在可以登录账户 {tenant}。"
        );
        let sign_in = self.link(localized!(self, "Sign in:", "登录："), "");
        (
            localized!(self, "Your account is ready", "您的账户已开通"),
            vec![opening, self.trial(tenant), sign_in],
        )
    }

    pub(super) fn welcome(&self, tenant: &TenantId) -> Content {
        let paragraphs = vec![
            localized!(self, "Your account {tenant} is ready.", "您的账户 {tenant} 已开通。"),
            self.trial(tenant),
            localized!(
                self,
                "You pay for GPUs by the second while a workspace or job runs. Stopping a workspace keeps its files.",
                "工作空间或任务运行期间，GPU 按秒计费。停止工作空间不会删除其中的文件。"
            ),
            self.link(localized!(self, "Start a workspace:", "启动工作空间："), ""),
            self.top_up(),
        ];
        (localized!(self, "Welcome", "欢迎使用"), paragraphs)
    }

    fn trial(&self, tenant: &TenantId) -> String {
        let credit = self.state.tenant_fields(tenant).trial_micros;
        let credit = credit.map(|micros| amount(micros, self.state.currency(self.state.cluster.tariff)));
        credit.map_or_else(String::new, |credit| {
            localized!(
                self,
                "It has {credit} of trial credit.",
                "账户已获赠 {credit} 试用额度。"
            )
        })
    }

    pub(super) fn invited(&self, tenant: &TenantId) -> Content {
        let origin = self.state.storefront().and_then(|settings| settings.url.as_deref());
        let link = origin.map(|origin| {
            let title = localized!(
                self,
                "To accept, sign in with this address:",
                "请使用本邮箱登录以接受邀请："
            );
            format!(
                "{title}\n{}/v1/sign-in/oidc?tenant={}",
                origin.trim_end_matches('/'),
                segment(tenant.as_str())
            )
        });
        let paragraphs = vec![
            localized!(
                self,
                "An administrator has invited you to the account {tenant}, which pays for the GPUs that you use in it.",
                "管理员邀请您加入账户 {tenant}。您在其中使用的 GPU 由该账户付费。"
            ),
            link.unwrap_or_default(),
            localized!(
                self,
                "If you did not expect this, you can ignore it.",
                "如果您并未预期收到此邀请，请忽略本邮件。"
            ),
        ];
        (
            localized!(self, "You are invited to {tenant}", "邀请您加入 {tenant}"),
            paragraphs,
        )
    }

    pub(super) fn receipt(&self, tenant: &TenantId, at: Timestamp, paid: &str, reference: &str) -> Content {
        let time = self.time(at);
        let paragraphs = vec![
            localized!(
                self,
                "Your payment of {paid} was added to the account {tenant} at {time}.",
                "您支付的 {paid} 已于 {time} 充入账户 {tenant}。"
            ),
            localized!(self, "Reference: {reference}", "交易号：{reference}"),
            localized!(
                self,
                "Charges and tax appear on your monthly invoice.",
                "费用和税额将列入月度账单。"
            ),
            self.link(localized!(self, "Balance and payments:", "余额与付款记录："), "top-up"),
        ];
        (localized!(self, "Receipt for {paid}", "{paid} 付款收据"), paragraphs)
    }

    pub(super) fn suspended(&self, tenant: &TenantId, at: Timestamp, reservation: ReservationId) -> Content {
        let time = self.time(at);
        let paragraphs = vec![
            localized!(
                self,
                "The funds of the account {tenant} no longer cover {reservation}, so it was suspended at {time}. Its workloads were stopped and its GPUs released.",
                "账户 {tenant} 的余额已不足以支付 {reservation}，该预留已于 {time} 暂停，其上的任务已停止，GPU 已释放。"
            ),
            localized!(
                self,
                "It is still billed. It resumes once the funds cover it and enough GPUs are free.",
                "暂停期间仍会计费。余额补足且有空闲 GPU 后将自动恢复。"
            ),
            self.top_up(),
        ];
        (
            localized!(self, "Your reserved GPUs are suspended", "您预留的 GPU 已暂停"),
            paragraphs,
        )
    }

    pub(super) fn repriced(&self, service: &Name, from: Timestamp, rate: &str) -> Content {
        let time = self.time(from);
        let paragraphs = vec![
            localized!(
                self,
                "Prices have changed. From {time}, each running instance of the service {service} costs {rate} an hour, before any added tax.",
                "价格已调整。自 {time} 起，服务 {service} 每个运行中的实例每小时收费 {rate}（不含另计的税费）。"
            ),
            localized!(
                self,
                "Instances that start from now on have the new price at once.",
                "此后新启动的实例立即按新价格计费。"
            ),
            self.link(localized!(self, "Services:", "服务："), "services"),
        ];
        (
            localized!(
                self,
                "The price of service {service} changes",
                "服务 {service} 的价格即将调整"
            ),
            paragraphs,
        )
    }

    pub(super) fn disputed(&self, tenant: &TenantId, disputed: &str, reference: &str) -> Content {
        let paragraphs = vec![
            localized!(
                self,
                "The payment {reference} of tenant {tenant} is disputed, so {disputed} was taken from its balance.",
                "租户 {tenant} 的付款 {reference} 发生争议，已从其余额中扣除 {disputed}。"
            ),
            localized!(
                self,
                "Respond at your payment provider before its deadline. If you win, the amount is credited again.",
                "请在支付服务商规定的期限内应诉。胜诉后，该金额将退回其余额。"
            ),
            self.link(localized!(self, "Console:", "控制台："), ""),
        ];
        (
            localized!(
                self,
                "Tenant {tenant} disputes {disputed}",
                "租户 {tenant} 对 {disputed} 提出争议"
            ),
            paragraphs,
        )
    }

    pub(super) fn applied(&self, person: &str) -> Content {
        let paragraphs = vec![
            localized!(
                self,
                "{person} has signed up, and waits for your approval.",
                "{person} 已提交注册申请，正在等待审核。"
            ),
            self.link(localized!(self, "Approve or reject:", "通过或拒绝："), "storefront"),
        ];
        (
            localized!(self, "A sign-up awaits approval", "有注册申请待审核"),
            paragraphs,
        )
    }

    pub(super) fn unfunded(&self, tenant: &TenantId, at: Timestamp, reservation: ReservationId) -> Content {
        let time = self.time(at);
        let paragraphs = vec![
            localized!(
                self,
                "The funds of tenant {tenant} no longer cover {reservation}, so it was suspended at {time}. Other tenants can use its GPUs.",
                "租户 {tenant} 的余额已不足以支付 {reservation}，该预留已于 {time} 暂停，其 GPU 可供其他租户使用。"
            ),
            localized!(
                self,
                "It is still billed, and resumes once the tenant has paid. To end it instead, run `holdfast reservation delete {reservation} --waive-fee`.",
                "暂停期间仍会计费，租户付款后将自动恢复。如需终止，请运行 `holdfast reservation delete {reservation} --waive-fee`。"
            ),
        ];
        (
            localized!(
                self,
                "A reservation of tenant {tenant} is suspended",
                "租户 {tenant} 的预留已暂停"
            ),
            paragraphs,
        )
    }
}
