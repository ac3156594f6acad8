export const autoTopUp = {
  "Automatic top-up": "自动充值",
  "Top up automatically by this amount": "按此金额自动充值",
  "When the available funds fall below": "当可用资金低于",
  "By paying, you agree that your card is saved and charged {amount} whenever the available funds fall below {below}, at most {count} times in 24 hours. You can turn this off here at any time.":
    "付款即表示您同意保存银行卡，并在可用资金低于 {below} 时自动扣款 {amount}，每 24 小时最多 {count} 次。您可以随时在此页面关闭。",
  "Your card is charged {amount} whenever the available funds fall below {below}, at most {count} times in 24 hours.":
    "可用资金低于 {below} 时，将从您的银行卡扣款 {amount}，每 24 小时最多 {count} 次。",
  "The threshold must be above zero, and at most the amount.": "触发金额必须大于零，且不能超过充值金额。",
  "Turn off automatic top-up": "关闭自动充值",
  "Automatic top-up has stopped.": "自动充值已停止。",
  "To turn it on again, choose it with your next payment.": "如需重新开启，请在下次付款时勾选。",
  "The card was declined.": "银行卡扣款被拒。",
  "The bank requires the cardholder to authenticate.": "银行要求持卡人验证身份。",
  "The charge failed.": "扣款失败。",
  "A payment was disputed.": "有一笔付款发生争议。",
  "A payment was refunded.": "有一笔付款已退款。",
  "The account is suspended or closed.": "账户已暂停或注销。",
  "The currency has changed.": "计费币种已变更。",
  "The service was restored from a backup.": "服务已从备份恢复。",
  "The operator no longer offers it.": "运营方已不再提供此功能。",
};
