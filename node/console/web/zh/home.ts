export const home = {
  Team: "团队",
  "Payments received but not credited": "已收款但未入账",
  "Emails that cannot be delivered": "无法送达的邮件",
  "Sign-ups waiting for approval": "待审核的注册申请",
  "Nodes that are down": "离线的节点",
  "GPUs that are not healthy": "状态异常的 GPU",
  "Disputed payments from the last 120 days": "近 120 天内有争议的付款",
  "Overdue invoices": "逾期账单",
  "Cordoned nodes": "已停止调度的节点",
  "Needs attention": "待处理事项",
  "Nothing needs attention.": "暂无待处理事项。",
  "Little or no balance is left.": "余额已用完或所剩无几。",
  "The balance lasts {time}. Then workloads stop.": "余额还可使用 {time}，用完后任务将停止。",
  "Revenue this month": "本月收入",
  "Tenants now spend": "租户当前消费",
  Home: "首页",
  "Leased, last 24 h": "24 小时出租率",
  "Busy, last 24 h": "24 小时利用率",
  "Install the client": "安装客户端",
  "Ask the operator for the Holdfast wheel for your system, and install that file with pip.":
    "请向运营方索取适用于您系统的 Holdfast wheel 文件，并用 pip 安装该文件。",
  "To show an install command here, set download_url under [client] in holdfast.toml.":
    "如需在此显示安装命令，请在 holdfast.toml 的 [client] 下设置 download_url。",
  "Install the CLI and the Python client on macOS, Windows or Linux:":
    "在 macOS、Windows 或 Linux 上安装命令行工具和 Python 客户端：",
  "Or, outside a virtual environment, only the CLI:": "如果不使用虚拟环境，也可以只安装命令行工具：",
  "Then sign in with holdfast login.": "然后运行 holdfast login 登录。",
  "Downloads without Python": "下载无需 Python 的版本",
  "Running and waiting": "运行和排队中的任务",
  "Show all": "查看全部",
  "Nothing is running.": "当前没有运行中的任务。",
  Business: "经营",
  "Start your first workspace": "创建您的第一个工作空间",
  "of it held": "其中已预留",
  "The part of the balance that is held for commitments and running work.": "余额中为包期和运行中的任务预留的部分。",
  "{amount} is held for your commitments and running work. Anything else needs a top-up.":
    "已为您的包期和运行中的任务预留 {amount}。如需使用其他资源，请先充值。",
  "{amount} is held for your commitments and running work. The rest of the balance lasts {time}.":
    "已为您的包期和运行中的任务预留 {amount}。其余余额还可使用 {time}。",
  "You pay for GPUs while those of your commitment {reservation} are idle.":
    "您正在为 GPU 另行付费，而包期 {reservation} 的 GPU 仍在闲置。",
  "Your commitment {reservation} is suspended until the balance covers it.":
    "您的包期 {reservation} 已暂停，余额足够后将恢复。",
};
