export const errors = {
  "The balance is too low for this.": "余额不足，无法执行此操作。",
  "A monthly budget is too low for this. An administrator can raise it.": "月度预算不足，请联系管理员提高预算。",
  "The storage quota is full. Delete files, snapshots or volumes.": "存储配额已满，请删除文件、快照或存储卷。",
  "GPUs requested: {asked}. Left in the quota: {left}. Stop a workload, or ask the operator for more.":
    "申请 {asked} 个 GPU，配额仅剩 {left} 个。请停止部分任务，或联系运营方提高配额。",
  "GPUs requested: {asked}. Left in the quota for this model: {left}.":
    "申请 {asked} 个 GPU，此型号的配额仅剩 {left} 个。",
  "This exceeds the hourly spending limit. Stop a workload, or ask the operator for more.":
    "超出每小时消费上限。请停止部分任务，或联系运营方提高上限。",
  "This exceeds the member’s GPU limit. Stop a workload, or ask an administrator for more.":
    "超出该成员的 GPU 上限。请停止部分任务，或联系管理员提高上限。",
  "GPUs requested: {asked}. At most {most} fit this model, zone, CPU and memory.":
    "申请 {asked} 个 GPU，但符合型号、可用区、CPU 和内存要求的最多只有 {most} 个。",
  "The cluster has no GPU of this model.": "集群中没有此型号的 GPU。",
  "{model} is not offered under this plan.": "{model} 不支持此计费方式。",
  "The number of GPUs must be a multiple of the number of nodes.": "GPU 数量必须是节点数的整数倍。",
  "Nodes requested: {nodes}. Matching nodes in the cluster: {most}.":
    "申请 {nodes} 个节点，但集群中只有 {most} 个符合要求。",
  "Too many leases are waiting. Try again later.": "排队的租约过多，请稍后重试。",
  "This lease does not exist.": "此租约不存在。",
  "This lease is not running.": "此租约未在运行。",
  "This node does not exist.": "此节点不存在。",
  "This GPU does not exist.": "此 GPU 不存在。",
  "This tenant does not exist.": "此租户不存在。",
  "This service does not exist.": "此服务不存在。",
  "This reservation does not exist.": "此预留不存在。",
  "This invoice does not exist.": "此账单不存在。",
  "This workspace, volume or image does not exist.": "此工作空间、存储卷或镜像不存在。",
  "This name is taken. Choose another.": "此名称已被使用，请换一个。",
  "The workspace is running. Stop it first.": "工作空间正在运行，请先停止。",
  "A workload is using it. Stop that first.": "有任务正在使用它，请先停止该任务。",
  "Its files are still being saved. Try again in a moment.": "文件仍在保存中，请稍后重试。",
  "This reference is already recorded. Nothing was changed.": "此流水号已入账，未做任何更改。",
  "This token is not valid. Copy all of it again.": "令牌无效，请重新完整复制。",
  "This token has expired.": "此令牌已过期。",
  "This token was revoked.": "此令牌已被撤销。",
  "Your role does not allow this.": "您的角色无权执行此操作。",
  "Only an administrator may do this.": "只有管理员可以执行此操作。",
  "Only its owner or an administrator may do this.": "只有所有者或管理员可以执行此操作。",
  "Another administrator must have signed in first.": "需要先有另一位已登录过的管理员。",
  "This person is not a member of the tenant.": "此用户不是该租户的成员。",
  "This person must use single sign-on before they can become an administrator.":
    "此用户须先通过单点登录，才能成为管理员。",
  "This person’s role comes from their group at the identity provider.": "此用户的角色由其在身份提供商中的用户组决定。",
  "The operator does not let this tenant invite people through single sign-on.":
    "运营方未允许此租户通过单点登录邀请成员。",
  "Email is turned off, or you have no verified address.": "邮件通知未开启，或您没有已验证的邮箱。",
  "Sign-up is closed.": "暂未开放注册。",
  "Too many people have signed up recently. Try again in an hour.": "近期注册人数过多，请一小时后重试。",
  "Sign-up requires a verified email address in a domain that the operator allows.":
    "注册需要已验证的邮箱，且邮箱域名须在运营方允许的范围内。",
  "Your sign-up is waiting for approval. Sign in once the operator has approved it.":
    "您的注册申请正在等待审核，通过后即可登录。",
  "The operator has declined your sign-up.": "您的注册申请未通过审核。",
  "This sign-up has already been approved, or does not exist.": "此注册申请已通过或不存在。",
  "Too many requests. Try again in a moment.": "请求过于频繁，请稍后重试。",
  "The cluster has no quorum. Try again in a moment.": "集群未达到法定人数，请稍后重试。",
  "The cluster did not confirm the change. Check whether it took effect before you repeat it.":
    "集群未确认此更改。重试前请先检查是否已生效。",
  "This is available once every node has been upgraded.": "所有节点升级完成后才能使用此功能。",
  "Your computer’s clock differs from the cluster’s. Check its date and time.":
    "您的电脑与集群的时间不一致，请检查日期和时间。",
  "Invalid input: {detail}": "输入有误：{detail}",
  "Not allowed: {detail}": "没有权限：{detail}",
  "The request failed: {detail}": "请求失败：{detail}",
  "You have no account yet. Sign up, or open the link in your invitation.": "您还没有账户。请注册，或打开邀请链接。",
  "Open the link in your invitation to accept it.": "请打开邀请链接以接受邀请。",
  "The payment provider is not available. Try again later.": "支付服务暂时不可用，请稍后重试。",
  "The payment provider does not accept this amount.": "支付服务商不接受此金额。",
  "The payment is in another currency than the tariff.": "付款币种与价目表不一致。",
};
