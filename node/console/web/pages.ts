// Every page: its path, its place in the menu, and who may open it.
import type { ComponentType } from "preact";
import { Secrets } from "./access/secrets";
import { Tokens } from "./access/tokens";
import { Availability } from "./billing/availability";
import { Commitments } from "./billing/commitments";
import { Invoice } from "./billing/invoice";
import { Invoices } from "./billing/invoices";
import { Prices } from "./billing/prices";
import { Revenue } from "./billing/revenue";
import { TariffEditor } from "./billing/tariff-editor";
import { Tenants } from "./billing/tenants";
import { Usage } from "./billing/usage";
import { Available } from "./leases/available";
import { Launch } from "./leases/launch";
import { Lease } from "./leases/lease";
import { Leases } from "./leases/list";
import { Audit } from "./operator/audit";
import { Events } from "./operator/events";
import { Fleet } from "./operator/fleet";
import { Gpu } from "./operator/gpu";
import { Health } from "./operator/health";
import { NodePage } from "./operator/node";
import { Queue } from "./operator/queue";
import { Raft } from "./operator/raft";
import { Utilization } from "./operator/utilization";
import { Rent } from "./rent/rent";
import { CreateService } from "./services/create";
import { Services } from "./services/list";
import { Service } from "./services/service";
import { isAdmin, isMember, isOperator, mayRent, seesAllTenants } from "./session";
import { Payments } from "./storefront/payments";
import { Storefront } from "./storefront/settings";
import { TopUp } from "./storefront/top-up";
import { Members } from "./team/members";
import type { Text } from "./text";
import { Workspaces } from "./workspaces/list";
import { Workspace } from "./workspaces/workspace";

export interface Route {
  /** A path that ends in a slash passes the rest of the URL path as `id`. */
  path: string;
  view: ComponentType<{ id: string }>;
  /** Operators have more pages, in other groups. */
  menu?: [group: Text, title: Text, operatorsGroup?: Text];
  allowed?: () => boolean;
}

const seesInvoices = (): boolean => !isMember();

export const ROUTES: Route[] = [
  { path: "/rent", view: Rent, menu: ["Rent", "Rent a GPU"], allowed: mayRent },
  { path: "/launch", view: Launch, menu: ["Rent", "Launch"], allowed: mayRent },
  { path: "/gpus", view: Available, menu: ["Rent", "Available GPUs"] },
  { path: "/prices", view: Prices, menu: ["Shop", "Prices"], allowed: seesAllTenants },
  { path: "/prices/edit", view: TariffEditor, allowed: isOperator },
  { path: "/storefront", view: Storefront, menu: ["Shop", "Storefront"], allowed: isOperator },
  { path: "/commitments", view: Commitments, menu: ["Rent", "Commitments", "Shop"] },
  { path: "/workspaces", view: Workspaces, menu: ["Workloads", "Workspaces"] },
  { path: "/workspaces/", view: Workspace },
  { path: "/leases", view: Leases, menu: ["Workloads", "Leases"] },
  { path: "/leases/", view: Lease },
  { path: "/services", view: Services, menu: ["Workloads", "Services"] },
  { path: "/services/", view: Service },
  { path: "/new-service", view: CreateService, allowed: mayRent },
  { path: "/tenants", view: Tenants, menu: ["Business", "Tenants"], allowed: seesAllTenants },
  { path: "/revenue", view: Revenue, menu: ["Business", "Revenue"], allowed: seesAllTenants },
  { path: "/top-up", view: TopUp, menu: ["Account", "Top up"], allowed: () => isAdmin() && !seesAllTenants() },
  { path: "/usage", view: Usage, menu: ["Account", "Usage", "Business"] },
  { path: "/invoices", view: Invoices, menu: ["Account", "Invoices", "Business"], allowed: seesInvoices },
  { path: "/invoices/", view: Invoice, allowed: seesInvoices },
  { path: "/availability", view: Availability, menu: ["Account", "Availability", "Business"], allowed: seesInvoices },
  { path: "/members", view: Members, menu: ["Team", "Members"], allowed: isAdmin },
  { path: "/tokens", view: Tokens, menu: ["Team", "Tokens"], allowed: mayRent },
  { path: "/secrets", view: Secrets, menu: ["Team", "Secrets"], allowed: mayRent },
  { path: "/fleet", view: Fleet, menu: ["Hardware", "Fleet"], allowed: seesAllTenants },
  { path: "/nodes/", view: NodePage, allowed: seesAllTenants },
  { path: "/gpus/", view: Gpu, allowed: seesAllTenants },
  { path: "/health", view: Health, menu: ["Hardware", "Health"], allowed: seesAllTenants },
  { path: "/utilization", view: Utilization, menu: ["Hardware", "GPU utilization"], allowed: seesAllTenants },
  { path: "/raft", view: Raft, menu: ["System", "Raft"], allowed: seesAllTenants },
  { path: "/queue", view: Queue, menu: ["Workloads", "Queue"], allowed: seesAllTenants },
  { path: "/payments", view: Payments, menu: ["Business", "Online payments"], allowed: isOperator },
  { path: "/events", view: Events, menu: ["System", "Events"], allowed: seesAllTenants },
  { path: "/audit", view: Audit, menu: ["System", "Audit log"], allowed: isOperator },
];
